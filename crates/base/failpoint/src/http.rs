//! The HTTP interface of gofail: `GET /` lists the failpoints, `PUT /name` sets one, `DELETE /name` clears it.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use crate::points;

const REQUEST_BYTES_MAX: u64 = 64 << 10;

/// Starts the HTTP server on a background thread, and returns the address that it listens on.
pub(crate) fn start(address: &str) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(address)?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // An invalid request ends only its connection.
            thread::spawn(move || drop(answer(&stream)));
        }
    });
    Ok(address)
}

fn answer(mut stream: &TcpStream) -> io::Result<()> {
    let mut input = BufReader::new(stream.take(REQUEST_BYTES_MAX));
    let mut first = String::new();
    input.read_line(&mut first)?;
    let mut body_len = 0;
    let mut header = String::new();
    while input.read_line(&mut header)? > "\r\n".len() {
        if let Some((name, value)) = header.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            body_len = value.trim().parse().unwrap_or_default();
        }
        header.clear();
    }
    let mut body = String::new();
    input.take(body_len).read_to_string(&mut body)?;

    // Hold the registry lock until the response has been sent. Otherwise a `panic` failpoint that this request sets
    // could trigger and end the process before the client gets its response.
    let mut points = points::lock();
    let mut words = first.split(' ');
    let method = words.next();
    let path = words.next().unwrap_or_default();
    let name = path.trim_start_matches('/');
    let result = match method {
        Some("GET") if name.is_empty() => Ok(points.list()),
        Some("PUT") => points.set(name, &body).map(|()| String::new()),
        Some("DELETE") => points.clear(name).map(|()| String::new()),
        _ => Err("not `GET /`, `PUT /name` or `DELETE /name`".to_owned()),
    };
    let (status, text) = match result {
        Ok(text) if text.is_empty() => ("204 No Content", text),
        Ok(text) => ("200 OK", text),
        Err(text) => ("400 Bad Request", text),
    };
    write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).expect("it listens");
        stream.write_all(request.as_bytes()).expect("it reads");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("it answers");
        response
    }

    #[test]
    fn a_failpoint_is_set_and_cleared_over_http() {
        let address = start("127.0.0.1:0").expect("a free port");
        let put = "PUT /defragdbFail HTTP/1.1\r\nHost: a\r\ncontent-length: 11\r\n\r\nreturn(\"x\")";
        assert!(request(address, put).starts_with("HTTP/1.1 204 "));
        assert_eq!(crate::hit("defragdbFail"), Some("x".to_owned()));
        let list = request(address, "GET / HTTP/1.1\r\n\r\n");
        assert!(list.starts_with("HTTP/1.1 200 ") && list.contains("\ndefragdbFail=return(\"x\")\n"));
        let delete = "DELETE /defragdbFail HTTP/1.1\r\n\r\n";
        assert!(request(address, delete).starts_with("HTTP/1.1 204 "));
        assert_eq!(crate::hit("defragdbFail"), None);
        for wrong in [delete, "PUT /unknown HTTP/1.1\r\n\r\n", "POST / HTTP/1.1\r\n\r\n"] {
            assert!(request(address, wrong).starts_with("HTTP/1.1 400 "), "{wrong}");
        }
    }
}
