//! Interprets the fuzzer's bytes as a sequence of choices, and builds protobuf messages from them. Reading never fails,
//! because an exhausted input yields zeros.

use std::sync::LazyLock;

use api::version::ReleaseLine;
use bytes::Bytes;
use listener::route::Route;
use prost::encoding::{bytes as bytes_field, int64};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| DescriptorPool::decode(api::DESCRIPTORS).unwrap());

/// The ID of a member with the default settings.
const DEFAULT_MEMBER: i64 = 0x8e9e_05c5_2164_694d_u64 as i64;
const NUMBERS: &[i64] = &[
    -1,
    -2,
    i64::MIN,
    i64::MAX,
    i64::MAX - 1,
    1 << 31,
    1 << 32,
    9_000_000_000,
    DEFAULT_MEMBER,
];
const WORDS: &[&str] = &[
    "",
    "\0",
    "a",
    "b",
    "k",
    "z",
    "root",
    "3.6.0",
    "3.7.0",
    "http://a:1",
];
const DEPTH_MAX: usize = 8;

/// The part of an input that has not been read.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn has_more(&self) -> bool {
        !self.0.is_empty()
    }

    pub fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    pub fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.byte()) % choices.len()].clone()
    }

    pub fn release_line(&mut self) -> ReleaseLine {
        self.choose(&[ReleaseLine::V3_7, ReleaseLine::V3_6, ReleaseLine::V3_5])
    }

    pub fn take(&mut self, count: u8) -> &'a [u8] {
        self.0.split_off(..self.0.len().min(count.into())).unwrap()
    }

    /// Reads a length byte, followed by that many bytes.
    pub fn bytes(&mut self) -> &'a [u8] {
        let count = self.byte();
        self.take(count)
    }

    /// A message of the type with this full name.
    pub fn message(&mut self, name: &str) -> Bytes {
        self.fields(&POOL.get_message_by_name(name).unwrap(), 0).into()
    }

    pub fn request(&mut self, route: Route) -> Bytes {
        let (service, name) = route.names();
        let service = POOL.get_service_by_name(service).unwrap();
        let method = service.methods().find(|method| method.name() == name).unwrap();
        self.fields(&method.input(), 0).into()
    }

    /// Builds a message that is usually well-formed. Values are either extreme or drawn from a small set, so that
    /// different requests often touch the same keys.
    fn fields(&mut self, message: &MessageDescriptor, depth: usize) -> Vec<u8> {
        let fields: Vec<_> = message.fields().collect();
        let mut out = Vec::new();
        let count = self.byte();
        if count >= 248 || depth == DEPTH_MAX {
            return self.bytes().to_vec();
        }
        for _ in 0..usize::from(count % 8).min(2 * fields.len()) {
            let field = self.choose(&fields);
            match field.kind() {
                Kind::Message(inner) => {
                    bytes_field::encode(field.number(), &self.fields(&inner, depth + 1), &mut out)
                }
                Kind::String | Kind::Bytes => {
                    bytes_field::encode(field.number(), &self.word().to_vec(), &mut out)
                }
                _ => int64::encode(field.number(), &self.number(), &mut out),
            }
        }
        out
    }

    fn word(&mut self) -> &'a [u8] {
        match usize::from(self.byte()) {
            248.. => self.bytes(),
            choice => WORDS[choice % WORDS.len()].as_bytes(),
        }
    }

    fn number(&mut self) -> i64 {
        match self.byte() {
            small @ ..64 => small.into(),
            tiny @ 64..176 => (tiny % 4).into(),
            choice => NUMBERS[usize::from(choice) % NUMBERS.len()],
        }
    }
}
