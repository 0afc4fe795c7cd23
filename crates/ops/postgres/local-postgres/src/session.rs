//! Just enough of PostgreSQL's protocol to run SQL as the superuser. A failover polls many times, and starting `psql`
//! for each query would take longer than the failover itself.

use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const PROTOCOL_3_0: u32 = 3 << 16;
const MESSAGE_BYTES_MAX: usize = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A connection of the superuser. Transactions and locks last until it is dropped.
pub struct Session(BufReader<UnixStream>);

impl Session {
    pub(crate) fn open(socket: &Path) -> io::Result<Session> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut session = Session(BufReader::new(stream));
        let startup = [&PROTOCOL_3_0.to_be_bytes()[..], b"user\0postgres\0\0"].concat();
        session.exchange(b"", &startup)?;
        Ok(session)
    }

    /// Runs statements, and returns their rows as `psql -At` prints them: one per line, with `|` between the columns.
    /// Fails if the server reports an error, or is silent for a minute.
    pub fn sql(&mut self, text: &str) -> io::Result<String> {
        let rows = self.exchange(b"Q", &[text.as_bytes(), b"\0"].concat());
        rows.map_err(|error| io::Error::new(error.kind(), format!("{text}: {error}")))
    }

    fn exchange(&mut self, tag: &[u8], body: &[u8]) -> io::Result<String> {
        let length = u32::try_from(body.len() + 4).map_err(io::Error::other)?;
        let message = [tag, &length.to_be_bytes(), body].concat();
        self.0.get_mut().write_all(&message)?;
        let mut rows = Vec::new();
        let mut failure = None;
        loop {
            match self.receive() {
                Ok((b'D', body)) => rows.push(columns(&body).ok_or(io::ErrorKind::InvalidData)?),
                Ok((b'E', body)) => {
                    let message = body
                        .split(|byte| *byte == 0)
                        .find_map(|field| field.strip_prefix(b"M"));
                    failure = Some(io::Error::other(String::from_utf8_lossy(
                        message.unwrap_or_default(),
                    )));
                }
                Ok((b'Z', _)) => return failure.map_or_else(|| Ok(rows.join("\n")), Err),
                Ok(_) => {}
                Err(error) => return Err(failure.unwrap_or(error)),
            }
        }
    }

    fn receive(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut header = [0; 5];
        self.0.read_exact(&mut header)?;
        let [tag, length @ ..] = header;
        let length = (u32::from_be_bytes(length) as usize).checked_sub(4);
        let length = length.filter(|length| *length <= MESSAGE_BYTES_MAX);
        let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        self.0.read_exact(&mut body)?;
        Ok((tag, body))
    }
}

fn columns(row: &[u8]) -> Option<String> {
    let mut rest = row.get(2..)?;
    let mut values = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        // NULL has the length -1.
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let (value, after) = after.split_at_checked(length)?;
        values.push(String::from_utf8_lossy(value));
        rest = after;
    }
    Some(values.join("|"))
}
