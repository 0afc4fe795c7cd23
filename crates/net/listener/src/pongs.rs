//! Responds to the pings of a client.
//!
//! Go clients estimate the bandwidth-delay product (BDP) by sending a ping after every response, unless such a ping is
//! already in flight. They only use the result to grow their flow-control windows for long responses. While responses
//! are short we therefore delay the reply (the pong), which saves both sides a packet and a wake-up per request. All
//! other pings are answered immediately.

use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};

use http2::{Connection, Reason};
use tokio::time::Sleep;

use crate::pings::Strikes;

/// The payload of the pings with which a Go client measures the bandwidth-delay product (grpc-go:
/// internal/transport/bdp_estimator.go, bdpPing).
const MEASURING_PING: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
/// The longest time for which we delay the reply to a client's bandwidth-measuring ping.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// A delayed ping reply is sent early once we have sent this many response bytes. This is a quarter of the client's
/// initial flow-control window.
const DELAY_BYTES_MAX: u64 = 16 << 10;

/// The error for a client that pings too often. Go clients look for exactly this text.
const TOO_MANY_PINGS: http2::Error = http2::Error::new(Reason::EnhanceYourCalm, "too_many_pings");

pub(super) struct Pongs {
    /// Counts the pings that arrive too early. `None` if the client may ping at any rate.
    strikes: Option<Strikes>,
    /// [`Connection::response_bytes`] at the last ping.
    bytes_at_ping: u64,
    /// [`Connection::response_bytes`] when the last delayed pong was sent.
    bytes_at_pong: u64,
    /// Fires when the delayed pong is due. `None` if no pong is being held back.
    delay: Option<Pin<Box<Sleep>>>,
}

impl Pongs {
    pub(super) fn new(strikes: Option<Strikes>) -> Pongs {
        Pongs {
            strikes,
            bytes_at_ping: 0,
            bytes_at_pong: 0,
            delay: None,
        }
    }

    /// Responds to a ping now or later. Ends the connection of a client that pings too often.
    pub(super) fn handle_ping(&mut self, connection: &mut Connection, payload: [u8; 8], now: Instant) {
        // Flush any delayed pong first, so that pongs go out in the same order as their pings.
        self.end_delay(connection);
        match payload {
            MEASURING_PING => self.delay = Some(Box::pin(tokio::time::sleep(DELAY_MAX))),
            _ => connection.pong(payload),
        }
        let bytes = connection.response_bytes();
        let has_sent = std::mem::replace(&mut self.bytes_at_ping, bytes) < bytes;
        if let Some(strikes) = &mut self.strikes
            && strikes.ping(now, has_sent)
        {
            connection.fail(TOO_MANY_PINGS);
        }
    }

    /// Sends the delayed pong if it is due. Otherwise `cx` is woken at the end of the delay.
    pub(super) fn poll_delayed(&mut self, connection: &mut Connection, cx: &mut Context<'_>) {
        let bytes = connection.response_bytes() - self.bytes_at_pong;
        if let Some(delay) = &mut self.delay
            && (bytes >= DELAY_BYTES_MAX || delay.as_mut().poll(cx).is_ready())
        {
            self.end_delay(connection);
        }
    }

    fn end_delay(&mut self, connection: &mut Connection) {
        if self.delay.take().is_some() {
            connection.pong(MEASURING_PING);
            self.bytes_at_pong = connection.response_bytes();
        }
    }
}
