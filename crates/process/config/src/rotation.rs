//! Parses `--log-rotation-config-json`. The flag holds settings for lumberjack, the library that rotates etcd's log
//! files (embed/config_logging.go).

use logging::Rotation;
use serde::Deserialize;
use serde_json::{Map, Value};

/// etcd's embed.ErrLogRotationInvalidLogOutput, including its misspelling of the flag.
const ONE_FILE: &str = "--log-outputs requires a single file path when --log-rotate-config-json is defined";
/// The default size limit in megabytes, as in lumberjack.
const MEGABYTES_DEFAULT: u64 = 100;

/// The settings that we support from lumberjack, etcd's log rotation library. `localtime` is left out, because our file
/// names always use UTC.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    maxsize: i64,
    maxage: i64,
    maxbackups: i64,
    compress: bool,
}

/// Parses the settings, and checks that the outputs contain a single file, unless there is an audit log to rotate.
pub(super) fn read(outputs: &[String], has_audit_log: bool, json: &str) -> Result<Rotation, String> {
    let files = outputs
        .iter()
        .filter(|output| !matches!(output.as_str(), "default" | "stderr" | "stdout"))
        .count();
    if files > 1 || (outputs.len() == 1 && files == 0 && !has_audit_log) {
        return Err(ONE_FILE.to_string());
    }
    // Like in Go, names are case-insensitive.
    let lower = |fields: Map<String, Value>| {
        let fields = fields
            .into_iter()
            .map(|(name, value)| (name.to_ascii_lowercase(), value));
        Settings::deserialize(Value::Object(fields.collect()))
    };
    let settings = serde_json::from_str(json).and_then(lower);
    let advice = match json.trim_start().starts_with('{') {
        true => "",
        false => r#"; --log-rotation-config-json takes JSON text such as {"maxsize": 100}, not a file"#,
    };
    let settings = settings.map_err(|error| format!("invalid log rotation config: {error}{advice}"))?;
    let positive = |number: i64| u64::try_from(number).unwrap_or(0);
    let megabytes = match settings.maxsize {
        0 => MEGABYTES_DEFAULT,
        given => positive(given),
    };
    Ok(Rotation {
        bytes_max: megabytes.saturating_mul(1 << 20),
        age_days_max: positive(settings.maxage),
        backups_max: positive(settings.maxbackups),
        compress: settings.compress,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outputs(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_string()).collect()
    }

    #[test]
    fn settings_and_defaults_match_lumberjack() {
        let read = |json| read(&outputs(&["/tmp/x"]), false, json).unwrap();
        let given = Rotation {
            bytes_max: 1 << 20,
            age_days_max: 2,
            backups_max: 3,
            compress: true,
        };
        let json = r#"{"MaxSize": 1, "maxage": 2, "maxBackups": 3, "compress": true, "localtime": true}"#;
        assert_eq!(read(json), given);
        let default = Rotation {
            bytes_max: 100 << 20,
            age_days_max: 0,
            backups_max: 0,
            compress: false,
        };
        assert_eq!(read("{}"), default);
        assert_eq!(read(r#"{"maxbackups": -1}"#), default);
    }

    #[test]
    fn invalid_settings_are_refused() {
        for (names, json, error) in [
            (&["default"][..], "{}", ONE_FILE),
            (&["/a", "/b"], "{}", ONE_FILE),
            (
                &["/a"],
                "{",
                "invalid log rotation config: EOF while parsing an object at line 1 column 1",
            ),
            (
                &["/a"],
                r#"{"maxsize":"a"}"#,
                "invalid log rotation config: invalid type: string \"a\", expected i64",
            ),
        ] {
            assert_eq!(
                read(&outputs(names), false, json),
                Err(error.to_string()),
                "{json}"
            );
        }
        assert!(read(&outputs(&["stderr", "/a"]), false, "{}").is_ok());
    }
}
