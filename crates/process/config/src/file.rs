//! Reads the YAML file of `--config-file` (server/embed/config.go, `Config` and `configYAML`).
//!
//! Most keys are simply flag names, but TLS, socket and discovery settings live in nested maps, which we translate to
//! flags. A file must mean the same to Mainstay as to etcd, so that swapping the binary changes nothing. That is why
//! this module reproduces the quirks of etcd's parser, such as case-insensitive keys and YAML 1.1 booleans.

use yaml_rust2::Yaml;
use yaml_rust2::yaml::Hash;

use super::flags::Target;
use super::value::{self, Kind, Value};
use super::{ConfigError, Given, Notice};

/// Nested maps whose entries are flags, and the prefix that turns an entry's name into the flag's name.
const MAPS: [(&str, &str); 6] = [
    (CLIENT_TLS, ""),
    (PEER_TLS, "peer-"),
    (CLIENT_INFO, "client-"),
    (PEER_INFO, "peer-"),
    ("socket-options", "socket-"),
    (DISCOVERY, "discovery-"),
];

const CLIENT_TLS: &str = "client-transport-security";
const PEER_TLS: &str = "peer-transport-security";
/// The keys of the two `*-transport-security` maps that match a flag name once the map's prefix is added.
const TLS_KEYS: [&str; 9] = [
    "auto-tls",
    "cert-file",
    "client-cert-auth",
    "client-cert-file",
    "client-key-file",
    "crl-file",
    "key-file",
    "skip-client-san-verification",
    "trusted-ca-file",
];
/// A setting that exists only in the file. It makes metrics listeners accept a client certificate whose SAN doesn't
/// match the client's address.
pub const SKIP_METRICS_SAN: &str = "client-skip-client-san-verification";

/// etcd also accepts its Go structs `ClientTLSInfo` and `PeerTLSInfo` as maps, keyed by Go field name. That is the only
/// way to set a revocation list in etcd's configuration file.
const CLIENT_INFO: &str = "clienttlsinfo";
const PEER_INFO: &str = "peertlsinfo";

/// The key of the discovery settings. Its value contains a `client` map, which in turn contains two more maps (etcd:
/// client/v3/config.go, ConfigSpec).
const DISCOVERY: &str = "discovery-config";

/// Reads all settings from the text of a configuration file.
pub fn apply(text: &str, given: &mut Given, notices: &mut Vec<Notice>) -> Result<(), ConfigError> {
    let document = super::yaml::first_document(text.trim_start_matches('\u{feff}'))
        .map_err(|error| ConfigError::Invalid(format!("the configuration file is not YAML: {error}")))?;
    let Some(Yaml::Hash(settings)) = &document else {
        return match document {
            None | Some(Yaml::Null) => Ok(()),
            Some(_) => Err(ConfigError::Invalid(
                "the configuration file is not a map of settings".into(),
            )),
        };
    };
    for (key, value) in &entries_of(settings) {
        let key = key.as_str();
        match MAPS.iter().find(|(map, _)| *map == key) {
            Some((_, prefix)) => apply_map(key, prefix, value, given, notices)?,
            None => match map_of_tls_flag(key) {
                Some(map) => notices.push(
                    Notice::warn(
                        "ignored a TLS setting at the top level of the configuration file, as etcd does",
                    )
                    .with("key", key)
                    .with("belongs-in", map),
                ),
                None => match apply_one(key, flag_of(key), value, given, notices) {
                    Err(_) if Target::find(flag_of(key)).is_some_and(Target::is_retired) => {
                        notices.push(super::flags::ignored_invalid(key));
                    }
                    applied => applied?,
                },
            },
        }
    }
    Ok(())
}

/// If `flag` is a TLS flag, returns the name of the nested map in which the file has to set it. etcd ignores these keys
/// at the top level, so we must ignore them too, or swapping the binary would change the member's TLS settings.
fn map_of_tls_flag(flag: &str) -> Option<&'static str> {
    let (map, name) = match flag.strip_prefix("peer-") {
        Some(name) => (PEER_TLS, name),
        None => (CLIENT_TLS, flag),
    };
    let is_tls = TLS_KEYS.contains(&name) || name == "client-crl-file" || name.contains("cert-allowed-");
    is_tls.then_some(map)
}

/// The flag for a key at the top level.
fn flag_of(key: &str) -> &str {
    match key {
        "experimental-snapshot-catch-up-entries" => "experimental-snapshot-catchup-entries",
        key => key,
    }
}

/// Returns a map's entries with lower-cased keys, because etcd ignores case. If two keys differ only in case, etcd
/// prefers the lower-case spelling, so we sort that one last, where it overrides the other.
fn entries_of(map: &Hash) -> Vec<(String, &Yaml)> {
    let mut entries = Vec::new();
    merge(map, &mut entries);
    entries.sort_by_key(|(key, _)| *key == key.to_lowercase());
    entries
        .into_iter()
        .map(|(key, value)| (key.to_lowercase(), value))
        .collect()
}

/// Collects a map's entries, expanding YAML merge keys (`<<`). As in etcd, a later duplicate key overrides an earlier
/// one, except that in a list of merged maps the first map wins.
fn merge<'a>(map: &'a Hash, entries: &mut Vec<(&'a str, &'a Yaml)>) {
    for (key, value) in map {
        match key.as_str() {
            Some("<<") => {
                let maps = value.as_vec().map_or(std::slice::from_ref(value), Vec::as_slice);
                maps.iter()
                    .rev()
                    .filter_map(Yaml::as_hash)
                    .for_each(|map| merge(map, entries));
            }
            Some(key) => {
                entries.retain(|(earlier, _)| *earlier != key);
                entries.push((key, value));
            }
            None => {}
        }
    }
}

fn apply_map(
    map: &str,
    prefix: &str,
    value: &Yaml,
    given: &mut Given,
    notices: &mut Vec<Notice>,
) -> Result<(), ConfigError> {
    let Yaml::Hash(entries) = value else {
        return match value {
            Yaml::Null => Ok(()),
            _ => Err(ConfigError::Invalid(format!("invalid {map}"))),
        };
    };
    for (key, value) in &entries_of(entries) {
        let key = key.as_str();
        if matches!((map, key), (DISCOVERY, "client") | ("client", "secure" | "auth")) {
            apply_map(key, prefix, value, given, notices)?;
            continue;
        }
        let is_unset = value.is_null()
            || value.as_str() == Some("")
            || as_in_etcd(key, Kind::Bool, value).as_bool() == Some(false)
            || value.as_vec().is_some_and(Vec::is_empty);
        match (map, key) {
            (CLIENT_INFO | PEER_INFO, _) if is_unset => {}
            // In the file, an empty list means that all names are allowed. Leave the flag unset in that case, because
            // an empty flag would allow only the empty name.
            (_, "allowed-cn" | "allowed-hostname") if is_unset && value.as_vec().is_some() => {}
            (CLIENT_INFO | PEER_INFO, "servername" | "insecureskipverify" | "ciphersuites") => {
                return Err(ConfigError::Invalid(format!(
                    "{map}.{key} in the configuration file is not supported; see docs/reference/differences.md"
                )));
            }
            // Wrap the name in a list, so that it isn't split at commas.
            (CLIENT_INFO | PEER_INFO, "allowedcn" | "allowedhostname") => {
                let flag = format!("{prefix}cert-allowed-{}", key.trim_start_matches("allowed"));
                apply_one(key, &flag, &Yaml::Array(vec![Yaml::clone(value)]), given, notices)?;
            }
            (CLIENT_TLS, "skip-client-san-verification") => {
                let is_on = as_in_etcd(key, Kind::Bool, value).as_bool() == Some(true);
                given.set(SKIP_METRICS_SAN, Value::Bool(is_on));
            }
            _ => match flag_in(map, prefix, key) {
                Some(flag) => apply_one(key, &flag, value, given, notices)?,
                None => notices.push(unknown(key)),
            },
        }
    }
    Ok(())
}

/// The flag that corresponds to `key` in the nested map `map`. Returns `None` if the key has no effect in that map,
/// which usually means that it was indented wrongly.
fn flag_in(map: &str, prefix: &str, key: &str) -> Option<String> {
    Some(match (map, key) {
        (CLIENT_INFO | PEER_INFO, "crlfile") => format!("{prefix}crl-file"),
        (PEER_INFO, "skipclientsanverify") => "peer-skip-client-san-verification".to_string(),
        (CLIENT_TLS, "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        (CLIENT_TLS, "crl-file") => "client-crl-file".to_string(),
        (PEER_TLS, "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (CLIENT_TLS | PEER_TLS, _) if !TLS_KEYS.contains(&key) => return None,
        (DISCOVERY, "token") => "discovery-token".to_string(),
        (CLIENT_INFO | PEER_INFO | DISCOVERY, _) | (_, "token") => return None,
        ("auth", "username") => "discovery-user".to_string(),
        _ => format!("{prefix}{key}"),
    })
}

fn unknown(key: &str) -> Notice {
    Notice::warn("unknown setting in the configuration file").with("key", key)
}

/// Reads one setting. As in etcd, an unknown key is not an error.
fn apply_one(
    key: &str,
    flag: &str,
    value: &Yaml,
    given: &mut Given,
    notices: &mut Vec<Notice>,
) -> Result<(), ConfigError> {
    let Some(target) = Target::find(flag).filter(|_| flag != "version") else {
        notices.push(unknown(key));
        return Ok(());
    };
    let takes = |what: &str| ConfigError::Invalid(format!("{key} in the configuration file takes {what}"));
    let wrong = || takes(kind_name(target.kind));
    let value = match (target.kind, &as_in_etcd(flag, target.kind, value)) {
        // A template that failed to fill in the URL must cause an error, and not start a Raft cluster.
        (_, Yaml::Null) if matches!(flag, "journal" | "journal-schema") => Value::Text(String::new()),
        (_, Yaml::Null) => return Ok(()),
        (Kind::Span, Yaml::Integer(nanos)) => Value::Span(*nanos),
        // As in etcd, this flag can't be changed from the configuration file. Ignore the given value, and use the first
        // of the flag's allowed values.
        (Kind::SomeOf(choices), _) => Value::Text(choices.first().copied().unwrap_or_default().to_string()),
        // Keep the list as it is. Joining and splitting it would break names that contain a comma.
        (_, Yaml::Array(items)) if flag.contains("cert-allowed-") => Value::List(
            items
                .iter()
                .map(scalar)
                .collect::<Option<_>>()
                .ok_or_else(wrong)?,
        ),
        (kind, value) => {
            let text = match (kind, value) {
                (Kind::Set | Kind::List | Kind::Urls | Kind::Origins, Yaml::Array(items)) => {
                    let texts: Option<Vec<String>> = items.iter().map(scalar).collect();
                    texts.map(|texts| texts.join(","))
                }
                _ => scalar(value),
            };
            value::parse(kind, &text.ok_or_else(wrong)?).map_err(|error| match kind {
                Kind::OneOf(choices) => takes(&format!("one of {choices:?}")),
                Kind::Set | Kind::List | Kind::Urls | Kind::Origins | Kind::Gates => ConfigError::Invalid(
                    format!("invalid value for {key} in the configuration file: {error}"),
                ),
                _ => wrong(),
            })?
        }
    };
    target.give(value, given, notices);
    Ok(())
}

/// Converts values that etcd's YAML 1.1 parser reads differently from ours, such as `yes` for true.
fn as_in_etcd(flag: &str, kind: Kind, value: &Yaml) -> Yaml {
    match (kind, value) {
        (Kind::Bool, Yaml::String(text)) => match text.to_lowercase().as_str() {
            "y" | "yes" | "on" => Yaml::Boolean(true),
            "n" | "no" | "off" => Yaml::Boolean(false),
            _ => value.clone(),
        },
        // Accept whole numbers in floating-point notation, because Helm writes large numbers with an exponent.
        (Kind::Int | Kind::Size | Kind::Uint | Kind::Uint32 | Kind::Span, Yaml::Real(_)) => {
            let whole = value
                .as_f64()
                .filter(|number| number.fract() == 0.0 && number.abs() < i64::MAX as f64);
            whole.map_or_else(|| value.clone(), |number| Yaml::Integer(number as i64))
        }
        (_, Yaml::String(text))
            if text.is_empty() && (matches!(kind, Kind::OneOf(_)) || flag == "host-whitelist") =>
        {
            Yaml::Null
        }
        _ => value.clone(),
    }
}

/// Describes the values that a setting accepts, for an error text.
fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Bool => "true or false",
        Kind::Uint | Kind::Uint32 => "a whole number of 0 or more",
        Kind::Int => "a whole number",
        Kind::Size => "a number of bytes, or a size such as 8GiB",
        Kind::Span => "a duration such as 100ms, or a number of nanoseconds",
        Kind::Set | Kind::List | Kind::Urls | Kind::Origins => "a text or a list of texts",
        _ => "a text",
    }
}

fn scalar(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(on) => Some(on.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(Given, Vec<Notice>), ConfigError> {
        let mut given = Given::default();
        let mut notices = Vec::new();
        apply(text, &mut given, &mut notices)?;
        crate::flags::set_replacements(&mut given, &mut notices);
        Ok((given, notices))
    }

    #[test]
    fn the_forms_of_etcds_parser_are_read() {
        let (given, _) = read(
            "\u{feff}Data-Dir: /d\nx: &tls\n  client-cert-auth: yes\n  cert-file: /merged\n\
             client-transport-security:\n  <<: *tls\n  cert-file: /own\npeer-transport-security:\n  \
             client-cert-auth: no\n  <<: [*tls]\nname: lower\nName: upper\n\
             quota-backend-bytes: 8.589934592e+09\nhost-whitelist: ''\ninitial-cluster-state: ''\nenable-pprof: Off\nexperimental-max-learners: x\n",
        )
        .unwrap();
        for (flag, value) in [
            ("max-learners", None),
            ("data-dir", Some(Value::Text("/d".into()))),
            ("client-cert-auth", Some(Value::Bool(true))),
            ("cert-file", Some(Value::Text("/own".into()))),
            ("peer-client-cert-auth", Some(Value::Bool(true))),
            ("quota-backend-bytes", Some(Value::Int(1 << 33))),
            ("enable-pprof", Some(Value::Bool(false))),
            ("name", Some(Value::Text("lower".into()))),
            ("host-whitelist", None),
            ("initial-cluster-state", None),
        ] {
            assert_eq!(given.get(flag), value.as_ref(), "{flag}");
        }
    }

    #[test]
    fn the_last_of_two_equal_keys_counts() {
        let (given, _) = read("name: a\nwal-dir: NULL\nname: b\n---\nname: c").unwrap();
        assert_eq!(given.get("name"), Some(&Value::Text("b".into())));
        assert_eq!(given.names().count(), 1);
    }

    #[test]
    fn tls_settings_count_only_in_their_maps() {
        let (given, notices) = read(
            "client-transport-security:\n  client-cert-auth: true\n\
             client-cert-auth: false\ntrusted-ca-file: /old\npeer-cert-file: /old\npeer-client-cert-auth: true\n",
        )
        .unwrap();
        assert_eq!(given.get("client-cert-auth"), Some(&Value::Bool(true)));
        assert_eq!(given.names().count(), 1);
        assert_eq!(notices.len(), 4);
    }

    #[test]
    fn keys_in_the_wrong_place_have_no_effect() {
        for text in [
            "client-transport-security:\n  data-dir: /other",
            "discovery-config:\n  client:\n    auth:\n      token: secret",
            "discovery-config:\n  srv: example.com",
            "version: 3.5.21",
        ] {
            let (given, notices) = read(text).unwrap();
            assert_eq!((given.names().count(), notices.len()), (0, 1), "{text}");
        }
    }

    #[test]
    fn restrictions_under_the_names_of_go_are_read() {
        let text =
            "ClientTLSInfo:\n  CRLFile: /c\n  AllowedCN: ''\nPeerTLSInfo:\n  CRLFile: /p\n  AllowedCN: m\n";
        let (given, _) = read(text).unwrap();
        assert_eq!(given.get("client-crl-file"), Some(&Value::Text("/c".into())));
        assert_eq!(given.get("peer-crl-file"), Some(&Value::Text("/p".into())));
        assert_eq!(
            given.get("peer-cert-allowed-cn"),
            Some(&Value::List(vec!["m".into()]))
        );
        assert_eq!(given.names().count(), 3);
        assert!(read("PeerTLSInfo:\n  InsecureSkipVerify: no").is_ok());
        assert!(read("PeerTLSInfo:\n  ServerName: other").is_err());
    }

    #[test]
    fn settings_of_every_kind_are_read() {
        let (given, notices) = read(
            "name: m1\nsnapshot-count: 10\nheartbeat-interval: 100\nlog-outputs: [stderr, /tmp/x]\n\
             watch-progress-notify-interval: 5000000000\nbackend-batch-interval: 50ms\n\
             listen-client-urls: http://127.0.0.1:2379,http://127.0.0.1:1\n\
             client-transport-security:\n  cert-file: /c\n  client-cert-auth: true\n  crl-file: /l\n  allowed-cn: ['c,d']\n\
             peer-transport-security:\n  cert-file: /p\n  allowed-cn: [a, b]\n  allowed-hostname: []\n\
             socket-options:\n  reuse-port: true\nsomething: else\nlogger:\n",
        )
        .unwrap();
        assert_eq!(given.get("name"), Some(&Value::Text("m1".into())));
        assert_eq!(given.get("snapshot-count"), Some(&Value::Uint(10)));
        assert_eq!(
            given.get("watch-progress-notify-interval"),
            Some(&Value::Span(5_000_000_000))
        );
        assert_eq!(
            given.get("backend-batch-interval"),
            Some(&Value::Span(50_000_000))
        );
        assert_eq!(given.get("cert-file"), Some(&Value::Text("/c".into())));
        assert_eq!(given.get("client-cert-auth"), Some(&Value::Bool(true)));
        assert_eq!(given.get("peer-cert-file"), Some(&Value::Text("/p".into())));
        assert_eq!(
            given.get("peer-cert-allowed-cn"),
            Some(&Value::List(vec!["a".into(), "b".into()]))
        );
        assert_eq!(given.get("peer-cert-allowed-hostname"), None);
        assert_eq!(given.get("client-crl-file"), Some(&Value::Text("/l".into())));
        assert_eq!(
            given.get("client-cert-allowed-cn"),
            Some(&Value::List(vec!["c,d".into()]))
        );
        assert_eq!(given.get("socket-reuse-port"), Some(&Value::Bool(true)));
        assert_eq!(
            given.get("log-outputs"),
            Some(&Value::List(vec!["/tmp/x".into(), "stderr".into()]))
        );
        assert_eq!(given.get("logger"), None);
        assert_eq!(notices.len(), 1);
    }

    #[test]
    fn an_error_names_the_key_and_the_accepted_values() {
        for (text, what) in [
            ("snapshot-count: abc", "a whole number of 0 or more"),
            ("max-snapshots: -1", "a whole number of 0 or more"),
            ("heartbeat-interval: [1]", "a whole number of 0 or more"),
            ("max-learners: 1.5", "a whole number"),
            ("pre-vote: 2", "true or false"),
            (
                "backend-batch-interval: soon",
                "a duration such as 100ms, or a number of nanoseconds",
            ),
            ("name: [a]", "a text"),
            ("initial-cluster-state: zz", r#"one of ["new", "existing"]"#),
        ] {
            let (key, _) = text.split_once(':').unwrap();
            let error = format!("{key} in the configuration file takes {what}");
            assert_eq!(read(text).err(), Some(ConfigError::Invalid(error)), "{text}");
        }
        let error =
            "invalid value for feature-gates in the configuration file: unrecognized feature gate: Foo";
        let refused = read("feature-gates: Foo=true").err();
        assert_eq!(refused, Some(ConfigError::Invalid(error.to_string())));
        let (given, _) = read("v2-deprecation: not-yet").unwrap();
        assert_eq!(
            given.get("v2-deprecation"),
            Some(&Value::Text("write-only".into()))
        );
    }

    #[test]
    fn the_settings_of_the_discovery_service_are_read() {
        let (given, notices) = read(
            "discovery-config:\n  token: t\n  client:\n    endpoints: [b:1, a:1]\n    dial-timeout: 3000000000\n\
             \x20   secure:\n      cert: /c\n      insecure-transport: false\n    auth:\n      username: u\n      password: p\n",
        )
        .unwrap();
        for (flag, expect) in [
            ("discovery-token", Value::Text("t".into())),
            (
                "discovery-endpoints",
                Value::List(vec!["a:1".into(), "b:1".into()]),
            ),
            ("discovery-dial-timeout", Value::Span(3_000_000_000)),
            ("discovery-cert", Value::Text("/c".into())),
            ("discovery-insecure-transport", Value::Bool(false)),
            ("discovery-user", Value::Text("u".into())),
            ("discovery-password", Value::Text("p".into())),
        ] {
            assert_eq!(given.get(flag), Some(&expect), "{flag}");
        }
        assert_eq!(notices.len(), 0, "{notices:?}");
    }

    #[test]
    fn invalid_files_are_refused() {
        for text in [
            "name: [",
            "- a\n- b",
            "pre-vote: maybe",
            "max-wals: x",
            "peer-transport-security: 3",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
        assert!(read("").is_ok());
    }
}
