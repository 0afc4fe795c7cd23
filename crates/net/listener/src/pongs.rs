//! Responds to the pings of a client.
//!
//! A Go client measures its connection with a ping after each response, unless the previous ping is in flight. It needs
//! the result only to enlarge its windows for long responses. While responses are short, the server therefore delays
//! these pongs, which saves both sides a packet and a wake-up for each request. All other pongs are sent at once.

use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};

use http2::{Connection, Reason};
use tokio::time::Sleep;

use crate::pings::Strikes;

/// The payload of such a ping (grpc-go: internal/transport/bdp_estimator.go, bdpPing).
const MEASURING_PING: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
/// The longest delay of its pong.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// The delay ends after this many bytes of responses: a quarter of the client's first window.
const DELAY_BYTES_MAX: u64 = 16 << 10;

/// Go clients look for this text.
const TOO_MANY_PINGS: http2::Error = http2::Error::new(Reason::EnhanceYourCalm, "too_many_pings");

pub(super) struct Pongs {
    /// `None` if the client may ping at any rate.
    strikes: Option<Strikes>,
    /// [`Connection::response_bytes`] at the last ping.
    bytes_at_ping: u64,
    /// The same at the last pong.
    bytes_at_pong: u64,
    /// The end of the current delay.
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
        // Pongs keep the order of their pings.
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
