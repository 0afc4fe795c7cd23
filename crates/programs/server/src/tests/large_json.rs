//! Large reads through the JSON gateway.

use serde_json::{Value, json};

use super::*;

/// A member with 2 MB of values, in keys from `a0` to `b9`.
fn filled(dir: &Path) -> (Running, Client) {
    let running = start(dir, &[]);
    let mut client = Client::connect(&running.client);
    for key in 0..20 {
        let name = format!("{}{}", ["a", "b"][key % 2], key / 2);
        client.put(&name, &"{}".repeat(40_000 + 1000 * key));
    }
    (running, client)
}

#[test]
fn json_in_pieces_equals_the_json_of_the_whole_response() {
    let dir = tempfile::tempdir().unwrap();
    let (running, mut client) = filled(dir.path());
    // The keys are `a`, `b`, `c` and `d` in base64.
    let all = json!({"key": "YQ==", "range_end": "Yw=="});
    let limited = json!({"key": "YQ==", "range_end": "Yw==", "limit": 15, "sort_order": "DESCEND"});
    let keys = json!({"key": "Yg==", "range_end": "Yw==", "keys_only": true});
    let none = json!({"key": "Yw==", "range_end": "ZA=="});
    let ops = [&none, &limited, &none, &keys, &all].map(|range| json!({"request_range": range}));
    for (name, request) in [
        ("range", &all),
        ("range", &limited),
        ("txn", &json!({"success": ops})),
    ] {
        let expected = whole_json(&mut client, name, request);
        let path = format!("/v3/kv/{name}");
        let over_http2 = Client::request(&path).body(()).unwrap();
        let (status, text) = client.plain(over_http2, &request.to_string(), usize::MAX);
        assert!(status == 200 && text == expected, "{request}");

        let body = request.to_string();
        let head = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
        let over_http1 = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        let (_, chunked) = http(&running.client, &over_http1);
        let chunks: Vec<&str> = chunked.lines().skip(1).step_by(2).collect();
        assert!(chunks.concat() == expected, "{request}");
        assert!(chunks.iter().all(|chunk| chunk.len() < 512 << 10), "{request}");
    }
    drop(client);
    running.server.stop(TIMEOUT).unwrap();
}

/// Makes the call over gRPC, and converts the whole response to JSON at once rather than in chunks.
fn whole_json(client: &mut Client, name: &str, request: &Value) -> String {
    use api::method::Method;
    let route = listener::route::Route::Member(if name == "txn" { Method::Txn } else { Method::Range });
    let mut requests = crate::requests::http::protojson::Requests::new(route);
    requests.push(request.to_string().as_bytes());
    let message = framed(&requests.next(true).unwrap().unwrap());
    let head = Client::request(route.path()).header("content-type", "application/grpc");
    let (mut responses, _) = client.exchange(head.body(()).unwrap(), message, true, usize::MAX);
    crate::requests::http::protojson::response(route, responses.remove(0)).unwrap()
}
