//! The limits of an HTTP/2 connection of a client.

/// The most header bytes of one request. grpc-go allows 16 MiB, which header compression can produce from a few bytes on the
/// wire. No real client needs as many.
pub const HEADERS_MAX: u32 = 64 << 10;

/// The most open streams of one connection. grpc-go has no limit by default. A client opens a stream with less than 20 bytes,
/// and each takes about 2 KiB.
pub const STREAMS_MAX: u32 = 1 << 16;

/// How many streams a client of the gRPC proxy may reset before they are served. More are treated as an attack. One read of the
/// socket may bring thousands of calls that were canceled while the thread was busy.
pub const RESETS_MAX: usize = 20_000;
