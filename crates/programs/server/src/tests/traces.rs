//! Tests that the spans which the server sends to an OpenTelemetry collector carry the client's trace context.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest as ExportRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;

use super::*;

/// Starts a collector. Returns its address, and the requests that it accepts.
fn start_collector() -> (String, Receiver<ExportRequest>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (accepted, requests) = channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let (socket, _) = listener.accept().await.unwrap();
            let mut connection = h2::server::handshake(socket).await.unwrap();
            while let Some(call) = connection.accept().await {
                let (request, respond) = call.unwrap();
                tokio::spawn(collect(request, respond, accepted.clone()));
            }
        });
    });
    (address, requests)
}

async fn collect(
    request: Request<h2::RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
    accepted: Sender<ExportRequest>,
) {
    let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    assert_eq!(request.uri().path(), path);
    let (mut body, mut bytes) = (request.into_body(), BytesMut::new());
    while let Some(piece) = body.data().await {
        let piece = piece.unwrap();
        body.flow_control().release_capacity(piece.len()).unwrap();
        bytes.extend_from_slice(&piece);
    }
    accepted
        .send(ExportRequest::decode(&bytes[5..]).unwrap())
        .unwrap();
    let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
    stream.send_data(framed(b""), false).unwrap();
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]);
    stream.send_trailers(trailers).unwrap();
}

fn attribute<'a>(span: &'a Span, key: &str) -> Option<&'a Value> {
    let attribute = span.attributes.iter().find(|attribute| attribute.key == key)?;
    attribute.value.as_ref()?.value.as_ref()
}

#[test]
fn calls_of_a_sampled_trace_reach_the_collector() {
    let dir = tempfile::tempdir().unwrap();
    let (collector, requests) = start_collector();
    let address = format!("--distributed-tracing-address={collector}");
    let flags = [
        "--enable-distributed-tracing",
        "--distributed-tracing-instance-id=a",
        &address,
    ];
    let running = start(dir.path(), &flags);
    let mut client = Client::connect(&running.client);
    // This put must not be traced, because it has no parent span and the sampling rate is 0.
    client.put("key", "value");
    let mut call = |path: &str, message: Vec<u8>| {
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let request = Client::request(path)
            .header("content-type", "application/grpc")
            .header("traceparent", parent);
        client.exchange(request.body(()).unwrap(), framed(&message), true, 1);
    };
    let range = pb::RangeRequest {
        key: "key".into(),
        ..Default::default()
    };
    call("/etcdserverpb.KV/Range", range.encode_to_vec());
    let renewal = pb::LeaseKeepAliveRequest { id: 7 };
    call("/etcdserverpb.Lease/LeaseKeepAlive", renewal.encode_to_vec());
    drop(client);
    running.server.stop(TIMEOUT).unwrap();

    let mut spans = BTreeMap::new();
    while spans.len() < 4 {
        let request = requests.recv_timeout(TIMEOUT).unwrap();
        for mut group in request.resource_spans {
            let resource = group.resource.unwrap().attributes;
            let mut names: Vec<&str> = resource.iter().map(|attribute| &attribute.key[..]).collect();
            names.sort_unstable();
            assert_eq!(names, ["service.instance.id", "service.name"]);
            for span in group.scope_spans.remove(0).spans {
                spans.insert(span.name.clone(), span);
            }
        }
    }
    let text = |text: &str| Value::StringValue(text.to_owned());
    for (name, operation, key, value) in [
        ("etcdserverpb.KV/Range", "range", "range_begin", text("key")),
        (
            "etcdserverpb.Lease/LeaseKeepAlive",
            "lease_renew",
            "id",
            Value::IntValue(7),
        ),
    ] {
        let (call, operation) = (&spans[name], &spans[operation]);
        for span in [call, operation] {
            let trace_id = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128;
            assert_eq!(span.trace_id, trace_id.to_be_bytes(), "{span:?}");
        }
        assert_eq!(call.parent_span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
        assert_eq!(operation.parent_span_id, call.span_id);
        // These are the span flags that etcd 3.7 sends.
        assert_eq!((call.flags, operation.flags), (769, 257));
        assert_eq!(attribute(call, "rpc.response.status_code"), Some(&text("OK")));
        assert_eq!(attribute(operation, key), Some(&value));
    }
    assert_eq!(spans.len(), 4, "{spans:?}");
}
