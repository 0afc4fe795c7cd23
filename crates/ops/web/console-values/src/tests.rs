//! Tests value decoding against golden files, the rules for masking secrets, and the handling of hostile input.

use std::fs;
use std::io::Write;
use std::path::Path;

use types::Revision;
use yaml_rust2::{Yaml, YamlLoader};

use crate::node::Node;
use crate::{Format, LineOp, Mask, Value, compare, complete_edit, protobuf, summary, title, yaml};

const GOLDEN: [&str; 9] = [
    "pod",
    "deployment",
    "configmap",
    "custom",
    "service",
    "event",
    "lease",
    "node",
    "secret",
];
const SECRET_KEY: &str = "/registry/secrets/shop/db";

fn golden(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name)).unwrap()
}

fn value(key: &str, bytes: impl AsRef<[u8]>) -> Value {
    Value::new(
        &Mask::new(&["/vault/".into()], &["PIN-code".into()]),
        key.as_bytes(),
        bytes.as_ref(),
    )
}

fn load(text: &str) -> Yaml {
    YamlLoader::load_from_str(text)
        .unwrap_or_else(|error| panic!("{error}: {text}"))
        .remove(0)
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// A Kubernetes frame with a valid checksum.
fn frame(algorithm: u8, body: &[u8]) -> Vec<u8> {
    let head = [0, b'k', b'8', b's', algorithm];
    let checksum = crc32c::crc32c(&[&head, body].concat());
    [&head[..], &checksum.to_le_bytes(), body].concat()
}

/// The body of a frame that holds `bytes` and announces `length`.
fn deflated(length: usize, bytes: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    prost::encoding::encode_varint(length as u64, &mut body);
    let mut encoder = flate2::write::DeflateEncoder::new(body, flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | 2];
    prost::encoding::encode_varint(bytes.len() as u64, &mut out);
    [&out, bytes].concat()
}

fn unknown_kind(body: &[u8]) -> Vec<u8> {
    let names = [field(1, b"example.com/v1"), field(2, b"Thing")].concat();
    [protobuf::MAGIC, &field(1, &names), &field(2, body)].concat()
}

/// Fails if any output has the secret as text, or in base64 at any offset.
fn check_masked(key: &str, bytes: &[u8]) {
    let shown = value(key, bytes);
    let difference = compare(&value("/a", "{}"), &shown);
    let all = format!(
        "{} {} {:?} {:?} {difference:?}",
        shown.searchable_text(),
        shown.label(),
        shown.preview(),
        shown.editable()
    );
    let leaks = ["hunter", "aHVudGVy", "dW50ZXIy", "bnRlcjJo"]
        .iter()
        .any(|form| all.contains(form));
    assert!(!leaks, "{key} = {}\n{all}", bytes.escape_ascii());
}

#[test]
fn objects_have_the_yaml_of_kubectl() {
    for name in GOLDEN {
        let expected = String::from_utf8(golden(&format!("{name}.yaml"))).unwrap();
        let revision = load(&expected)["metadata"]["resourceVersion"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let bytes = golden(&format!("{name}.bin"));
        let shown = match name {
            "secret" => Value::revealed(SECRET_KEY.as_bytes(), &bytes),
            _ => value("/registry/pods/secrets/token-1", &bytes),
        };
        assert!(shown.editable().is_err());
        assert_eq!(shown.with_revision(Revision(revision)).text(), expected);
    }
}

#[test]
fn objects_that_kubernetes_has_compressed_look_the_same() {
    for name in ["pod", "custom", "secret"] {
        let [plain, compressed] =
            ["bin", "compressed"].map(|end| value("/a", golden(&format!("{name}.{end}"))));
        assert_eq!(compressed.text(), plain.text());
        assert_eq!(compressed.writer(), plain.writer());
        assert_eq!(compressed.label(), plain.label() + ", compressed");
        assert!(compressed.editable().is_err());
    }
    check_masked(SECRET_KEY, &golden("secret.compressed"));
    assert_eq!(value("/a", golden("verbatim.compressed")).text(), "abc");
    assert_eq!(
        value("/a", golden("largest.compressed")).format(),
        Format::Kubernetes
    );
}

/// Searching the output for the secret would prove nothing here, since a hex dump of the stream gives it away too.
#[test]
fn unreadable_frames_are_masked_as_a_whole() {
    let (plain, real) = (golden("secret.bin"), golden("secret.compressed"));
    let body = deflated(plain.len(), &plain);
    assert_eq!(value("/a", frame(1, &body)).format(), Format::Kubernetes);
    let mut cases = vec![
        ("unknown algorithm", frame(2, &body)),
        ("no length", frame(1, b"")),
        ("longer than announced", frame(1, &deflated(2, b"abc"))),
        (
            "shorter than announced",
            frame(1, &deflated(plain.len() + 1, &plain)),
        ),
        ("unfinished stream", frame(1, &body[..body.len() - 1])),
        ("bytes after the stream", frame(1, &[&body[..], b"x"].concat())),
        ("frame in a frame", frame(0, &real)),
        ("gzip in a frame", frame(0, &gzip(&plain))),
        ("frame in gzip", gzip(&real)),
        ("frame in other bytes", field(1, &real)),
    ];
    for at in 0..real.len() {
        let mut damaged = real.clone();
        damaged[at] ^= 1 << (at % 8);
        cases.extend([("flipped bit", damaged), ("cut", real[..at.max(4)].to_vec())]);
    }
    for (name, bytes) in cases {
        for key in [SECRET_KEY, "/copy"] {
            let expected = format!("‹masked, {} bytes›", bytes.len());
            assert_eq!(value(key, &bytes).text(), expected, "{name} at {key}");
        }
    }
    let encrypted = value(SECRET_KEY, [b"k8s:enc:aescbc:v1:one:", &real[..]].concat());
    assert_eq!(
        (encrypted.format(), encrypted.masked_count()),
        (Format::Encrypted, 1)
    );
}

#[test]
fn decompression_bombs_are_stopped_and_charged() {
    let large = vec![b'a'; (2 << 20) + 1];
    for (announced, inflated) in [(10, 10), (2 << 20, 2 << 20), (large.len(), 0), (usize::MAX, 0)] {
        let bomb = frame(1, &deflated(announced, &large));
        let shown = value("/a", &bomb);
        assert_eq!(
            (shown.format(), shown.cost()),
            (Format::Hidden, bomb.len() + inflated)
        );
    }
    assert_eq!(value("/a", frame(0, &large)).format(), Format::Hidden);
}

/// Uses the test data of the Go module k8s.io/api, which has an object of each kind with all fields set, both as
/// protobuf and as JSON.
#[test]
#[ignore = "needs KUBERNETES_API, the folder of the Go module k8s.io/api; `cargo xtask suites kubernetes-storage` sets it"]
fn all_kinds_decode_to_their_json() {
    let folder = Path::new(&std::env::var("KUBERNETES_API").unwrap()).join("testdata/HEAD");
    let mut known = 0;
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.extension().is_some_and(|extension| extension == "pb")
            && let (object, true) = protobuf::decode(&fs::read(&path).unwrap()).unwrap()
        {
            let expected = Node::from_json(&fs::read(path.with_extension("json")).unwrap());
            assert_eq!(serde_json::json!(object), serde_json::json!(expected), "{path:?}");
            known += 1;
        }
    }
    assert!(known > 100, "{known}");
}

#[test]
fn secret_shows_names_and_lengths() {
    let text = value(SECRET_KEY, golden("secret.bin")).text();
    for line in [
        "  login: ‹masked, 21 bytes›\n",
        "  name: db\n",
        "    app: web\n",
        "type: Opaque\n",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn damaged_secret_shows_nothing_in_any_encoding() {
    let stored = golden("secret.bin");
    let json = serde_json::to_vec(&Value::revealed(b"", &stored).tree).unwrap();
    let cbor = b"\xd9\xd9\xf7\xa2\x44data\xa1\x41a\x47hunter2\x44kind\x46Secret".to_vec();
    for whole in [
        gzip(&stored),
        frame(0, &stored),
        gzip(&gzip(&json)),
        golden("secret.yaml"),
        cbor,
        json,
        stored,
    ] {
        for key in [SECRET_KEY, "/copy"] {
            for at in 0..whole.len() {
                check_masked(key, &whole[..=at]);
                // In protobuf, flip every bit, because each bit of a tag or a length has a different effect.
                for bit in (0..8).filter(|bit| whole.starts_with(protobuf::MAGIC) || *bit == at % 8) {
                    let mut damaged = whole.clone();
                    damaged[at] ^= 1 << bit;
                    check_masked(key, &damaged);
                }
            }
        }
        (0..whole.len()).for_each(|at| check_masked(SECRET_KEY, &whole[at..]));
    }
}

#[test]
fn secrets_are_masked_by_key_and_by_content() {
    for key in [
        "/vault/a",
        "/db/password",
        "/other/secrets/a/b",
        "/openshift.io/oauth/clients/a",
        "/a/pin_code",
    ] {
        check_masked(key, b"hunter2");
    }
    check_masked("/apisix/ssls/1", br#"{"key":"hunter2","keys":["hunter2"]}"#);
    check_masked(
        "/apisix/consumers/a",
        br#"{"plugins":{"key-auth":{"key":"hunter2"#,
    );
    check_masked(
        "/a",
        &unknown_kind(&field(3, &[field(1, b"token"), field(2, b"hunter2")].concat())),
    );
    for text in [
        r#"{"a":[{"DB_Password":"hunter2"}],"pinCode":"hunter2"}"#,
        r#"{"token":"hunter2","token":""}"#,
        r#"{"pass\u0077ord":"hunter2"}"#,
        r#"{"credentials":{"name":"hunter2"}}"#,
        r#"{"env":[{"value":"hunter2","name":"API_KEY"}]}"#,
        r#"{"env":[{"name":"API_KEY","value":"hunter2"#,
        r#"{"args":["--password","hunter2","--token=hunter2"]}"#,
        r#"{"inner":"{\"secret\":\"hunter2\"}"}"#,
        r#"{"postgres://app:hunter2@db":true}"#,
        r#"{"kind":"SecretList","items":[{"data":{"a":"hunter2"}}]}"#,
        "a: 1\npassword: |\n  x\n  hunter2\n",
        "a: 1\n# password: hunter2\nb: 2\n",
        "token: abc\n# password: hunter2\nb: 2\n",
        "token: abc # was hunter2\nb: 2\n",
        "# until March: hunter2\ntoken: abc\nb: 2\n",
        r#"{"api_tokens":{"hunter2":"true"}}"#,
        "a: 1\ntoken: abc\n  hunter2\n",
        "a: 1\ntoken: 'a''hunter2'\n",
        "a: 1\ncredentials:\n  user: hunter2\n",
        "use_token=true\npassword=hunter2",
        "password=true hunter2",
        "a: &x hunter2\npassword: *x\n",
        "A=1\nAPI_TOKEN = hunter2",
        "DB_PASS=hunter2",
        r#"{"dbPass":"hunter2","adminPwd":"hunter2"}"#,
        "API Key: hunter2",
        "env:\n- value: hunter2\n  name: DB_PASSWORD\n---\na: b",
        r#"<property name="password" type="s" value="hunter2"/>"#,
        r#"<password enc="no">hunter2</password>"#,
        "define('DB_PASSWORD','hunter2')",
        "app -password hunter2",
        "postgres://u:hunter2/hunter2@db/x",
        r#"{"url":"postgres:\/\/u:hunter2@db"#,
        "port 1\nrequirepass hunter2",
        "password hunter2",
        "run --password hunter2",
        "<password>hunter2</password>",
        "-----BEGIN EC PRIVATE KEY-----\nhunter2",
        "hunter2\n-----END PRIVATE KEY-----",
        "\x01hunter2\x08password",
        "k8s:enc:aescbc:v1:key1:hunter2",
    ] {
        check_masked("/a", text.as_bytes());
        check_masked("/a", &gzip(text.as_bytes()));
    }
}

#[test]
fn formats_are_recognized() {
    let certificate = rcgen::generate_simple_self_signed(["a".to_string()])
        .unwrap()
        .cert
        .pem();
    let cases: [(&[u8], &str, &str, bool); 12] = [
        (b"", "Empty", "", true),
        (b"note: 1", "Text", "note: 1", true),
        (b"a\r\n\xe2\x80\xaeb", "Text", "a\\r\n\\u{202e}b", false),
        (
            br#"{"b":1,"tokenFile":"f"}"#,
            "JSON",
            "{\n  \"b\": 1,\n  \"tokenFile\": \"f\"\n}",
            true,
        ),
        (
            b"[123456789012345678901234567890]",
            "JSON",
            "[123456789012345678901234567890]",
            true,
        ),
        (b"a: 1 # one\nb: 2", "YAML", "a: 1 # one\nb: 2", true),
        (
            b"token: abc\nb: 2",
            "YAML",
            "token: ‹masked, 3 bytes›\nb: 2\n",
            true,
        ),
        (&gzip(b"abc"), "Text, gzip", "abc", false),
        (b"\0a", "Binary", "00000000  00 61 ", false),
        (
            b"k8s:enc:kms:v2:vault:\0",
            "Encrypted by Kubernetes",
            "provider: kms\nversion: v2\nkeyName: vault",
            false,
        ),
        (certificate.as_bytes(), "Certificate", "- subject: CN=rcgen", true),
        (
            &unknown_kind(&field(1, &field(1, b"web"))),
            "Kubernetes Thing (example.com/v1)",
            "\"1\":\n  \"1\": web",
            false,
        ),
    ];
    for (bytes, label, text, is_editable) in cases {
        let shown = value("/a", bytes);
        assert_eq!(
            (shown.label().as_str(), shown.editable().is_ok()),
            (label, is_editable)
        );
        assert!(shown.text().contains(text), "{}", shown.text());
    }
}

#[test]
fn kubernetes_keys_have_titles() {
    for (key, expected) in [
        ("/registry/pods/shop/web-1", Some("Pod web-1 in shop")),
        ("/kubernetes.io/minions/a", Some("Node a")),
        ("/registry/services/specs/shop/web", Some("Service web in shop")),
        ("/registry/networkpolicies/a/b", Some("NetworkPolicy b in a")),
        ("/registry/example.com/things/a/b", Some("things b in a")),
        ("/registry/services/billing/1", None),
        ("/registry/pods/shop/", None),
        ("/openshift.io/oauth/accesstokens/abc", None),
    ] {
        assert_eq!(title(key.as_bytes()).as_deref(), expected);
    }
}

#[test]
fn summary_names_the_first_change() {
    for (old, new, expected) in [
        (
            r#"{"a":{"b":3},"c":1}"#,
            r#"{"a":{"b":5}}"#,
            "a.b: 3 → 5, and 1 more",
        ),
        (
            r#"[{"name":"web","n":1}]"#,
            r#"[{"name":"web","n":"1"}]"#,
            "[web].n: 1 → \"1\"",
        ),
        ("[1,2,3]", "[1,9,2,3]", "[1]: (none) → 9"),
        (r#"{"token":"a"}"#, r#"{"token":"b"}"#, "token: changed"),
        ("token=a", "token=b", "A masked part changed"),
        ("token=a", "token=a", "No change"),
        ("a", "a\n", "Only spacing or encoding changed"),
        ("a\nb", "a\nc", "line 2: b → c"),
    ] {
        assert_eq!(summary(&value("/a", old), &value("/a", new)), expected);
    }
}

#[test]
fn long_texts_show_only_the_lines_around_a_change() {
    let old: String = (0..10_000).map(|line| format!("{line}\n")).collect();
    let difference = compare(
        &value("/a", &old),
        &value("/a", old.replace("\n500\n", "\nx\ny\n")),
    );
    let changed = difference.lines.iter().filter(|line| line.op != LineOp::Same);
    let changed: Vec<_> = changed
        .map(|line| format!("{:?} {}", line.op, line.text))
        .collect();
    assert_eq!(
        changed,
        ["Skip 497 unchanged lines", "Remove 500", "Add x", "Add y"]
    );
}

#[test]
fn hostile_values_stay_within_the_limits() {
    assert_eq!(value("/a", gzip(&vec![b'a'; 3 << 20])).format(), Format::Hidden);
    let nested = (0..2000).fold(Vec::new(), |inner, _| field(1, &inner));
    assert!(value("/a", unknown_kind(&nested)).text().len() < 10_000);
    let aliases: String = (1..40)
        .map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1))
        .collect();
    for text in [
        "[".repeat(90_000),
        "- ".repeat(40_000) + "\n- a",
        format!("a0: &a0 x\n{aliases}"),
    ] {
        assert_eq!(value("/a", text).format(), Format::Text);
    }
}

#[test]
fn random_input_never_panics() {
    let samples: Vec<_> = GOLDEN
        .iter()
        .flat_map(|name| ["bin", "yaml"].map(|end| golden(&format!("{name}.{end}"))))
        .collect();
    let pieces: Vec<_> =
        "a~1~.~-~- ~: ~:~ ~\n~\n  ~\t~#~'~\"~\\~[~]~{~}~,~?~|~>~&~*~!~%~---~é~\u{202e}~token~=~://~@~0x"
            .split('~')
            .collect();
    let seeds = std::env::var("VALUES_SEEDS").map_or(1000, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let mut random = fastrand::Rng::with_seed(seed);
        let text: String = (0..random.usize(..12))
            .map(|_| *random.choice(&pieces).unwrap())
            .collect();
        let rendered = yaml::render(&Node::Map(vec![(text.clone(), Node::Text(text.clone()))]));
        assert_eq!(
            load(&rendered)[text.as_str()].as_str(),
            Some(text.as_str()),
            "seed {seed}: {rendered}"
        );

        let mut damaged = random.choice(&samples).unwrap().clone();
        let whole = value("/a", &damaged);
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..damaged.len());
            damaged[at] = random.u8(..);
        }
        compare(&whole, &value("/a", damaged));
        let noise: Vec<u8> = (0..random.usize(..30)).map(|_| random.u8(..40)).collect();
        compare(&value("/a", unknown_kind(&noise)), &value("/a", &text));
        // A fuzzer would hardly get past the checksum.
        let mut body = deflated(text.len(), text.as_bytes());
        let at = random.usize(..body.len());
        body[at] = random.u8(..);
        value("/a", frame(1, &body)).text();

        // Saving an unchanged draft must give back exactly what was stored.
        for stored in [
            format!("a: {text}\ntoken: {text}\n"),
            format!(r#"[{text:?},{{"token":{text:?}}}]"#),
        ] {
            if let Ok(draft) = value("/a", &stored).editable() {
                let saved = complete_edit(&Mask::default(), b"/a", stored.as_bytes(), draft);
                assert_eq!(saved.as_ref(), Ok(&stored), "seed {seed}");
            }
        }
    }
}

#[test]
fn text_that_only_resembles_a_secret_is_shown() {
    for text in [
        "compass=1 BYPASS=2 proxyPass=3",
        "oci://host:5000/image@sha256:1 http://[::1]:80/@a",
        "secret \"db\" not found",
        "- name: A\n  value: b\n- name: TOKEN\n- name: C\n  value: d\n",
    ] {
        assert_eq!(value("/a", text).text(), text);
    }
}

#[test]
fn size_of_the_text_is_charged_and_limited() {
    let nested = |count| format!("{}{}1{}", "[".repeat(120), "[1],".repeat(count), "]".repeat(120));
    for bytes in [nested(100), "\x7f".repeat(1000), "\0".repeat(1000)] {
        let shown = value("/a", bytes);
        assert!((4000..=shown.cost()).contains(&shown.text().len()));
    }
    let deep = (0..60).fold(b"\x08\x01".repeat(90_000), |inner, _| field(1, &inner));
    for bytes in [nested(20_000).into_bytes(), unknown_kind(&deep)] {
        assert_eq!(value("/a", &bytes).format(), Format::Hidden);
        assert_eq!(Value::revealed(b"/a", &bytes).format(), Format::Hidden);
    }
    let open = format!("{{\"{}\":", "a".repeat(99)).repeat(100);
    let [old, new] = [1, 2].map(|n| value("/a", format!("{open}{n}{}", "}".repeat(100))));
    assert!(compare(&old, &new).fields[0].path.len() < 1200);
}

#[test]
fn objects_name_their_writer() {
    for (name, expected) in [
        ("event.bin", Some("replicaset-controller")),
        ("lease.bin", Some("control-1")),
        ("pod.bin", Some("kube-controller-manager")),
        ("secret.bin", None),
    ] {
        assert_eq!(value("/a", golden(name)).writer().as_deref(), expected);
    }
}

#[test]
fn true_and_false_are_not_secrets() {
    for (key, text) in [
        ("/flags/password-reset", "true"),
        ("/flags/new-token-flow", "False\n"),
        (
            "/a",
            r#"{"usePassword":"true","token":false,"args":["--token-auth","false","--use-token=true"]}"#,
        ),
        ("/a", "USE_TOKEN=true\nPORT=1"),
        ("/a", "use_token: true\nport: 1"),
    ] {
        assert_eq!(value(key, text).masked_count(), 0, "{key} = {text}");
    }
    // The operator has asked for everything under this prefix to be masked.
    assert_eq!(value("/vault/a", "true").format(), Format::Hidden);
}

#[test]
fn an_edit_keeps_the_secrets_and_the_formatting() {
    for stored in [
        r#"{"pool":3,"password":"hunter2"}"#,
        "{ \"é\" : [ [], {} ],\n\t\"token\": {\"a\": [\"hunter2\"]}, \"pool\": 3, \"id\": 123456789012345678901234567890 }",
        r#"[{"url":"postgres://u:hunter2@db","pwd":1},{"secret":"\"hunter2\u0021","pool":3}]"#,
        "größe: 1\npool: 3\né: {ü: a, password: hunter2}\nlist:\n  - token: \"hunter2\"\n  - pwd: 'hunter2'\n",
    ] {
        check_masked("/a", stored.as_bytes());
        let shown = value("/a", stored);
        let edited = shown.editable().unwrap().replace("pool", "size");
        let saved = complete_edit(&Mask::default(), b"/a", stored.as_bytes(), &edited);
        assert_eq!(saved, Ok(stored.replace("pool", "size")));
    }
}

#[test]
fn an_edit_cannot_expose_a_secret_or_store_a_placeholder() {
    let stored = br#"{"token":"hunter2","password":"x://hunter2:a@b"}"#;
    for (text, expected) in [
        (r#"{"token":"new"}"#, Some(r#"{"token":"new"}"#)),
        (
            r#"{"a":{"secret":"‹masked 1›"}}"#,
            Some(r#"{"a":{"secret":"hunter2"}}"#),
        ),
        (r#"{"note":"‹masked 1›"}"#, None),
        (r#"{"url":"‹masked 2›"}"#, None),
        (r#"{"‹masked 1›":1}"#, None),
        (r#"{"token":"‹masked 1›","note":"‹masked 1›"}"#, None),
        (r#"{"token":"‹masked 1›x"}"#, None),
        (r#"{"token":"‹masked 1›"‹masked 2›"}"#, None),
        (r#"{"token":"‹masked 3›"}"#, None),
        (r#"{"token":"‹masked 1›""#, None),
        (r#""‹masked 1›""#, None),
    ] {
        let saved = complete_edit(&Mask::default(), b"/a", stored, text);
        assert_eq!(saved.ok().as_deref(), expected, "{text}");
    }
    assert!(complete_edit(&Mask::default(), b"/a", b"", r#"{"token":"‹masked 1›"}"#).is_err());
}
