//! Parses values of flags like Go's `flag` and `strconv` packages.

use std::time::Duration;

use api::url::{self, Url};
use gocompat::{parse_bool, parse_duration, quote};

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `true`, `false` and Go's other spellings. A flag without a value means `true`.
    Bool,
    /// An unsigned number in decimal, hexadecimal, octal or binary.
    Uint,
    /// An unsigned number below 2^32.
    Uint32,
    /// A signed number.
    Int,
    /// A signed number of bytes, or a size with a unit such as `8GiB`.
    Size,
    /// Any text.
    Text,
    /// A duration in Go's syntax, such as `1h30m` or `100ms`.
    Span,
    /// Comma-separated URLs, sorted and without duplicates.
    Urls,
    /// A list of URLs like `Urls`, or `*`, or an empty string.
    Origins,
    /// Comma-separated texts, sorted and without duplicates.
    Set,
    /// Comma-separated texts in their order.
    List,
    /// One of these texts.
    OneOf(&'static [&'static str]),
    /// A comma-separated list whose items must all be among these strings.
    SomeOf(&'static [&'static str]),
    /// Feature gates, as in `Gate=true,Gate2=false`.
    Gates,
    /// Ignored. The flag has no value.
    Nothing,
}

impl Kind {
    /// Whether the flag needs no value.
    pub fn is_bare(self) -> bool {
        matches!(self, Kind::Bool | Kind::Nothing)
    }
}

/// A parsed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// The value of a `Kind::Bool` flag.
    Bool(bool),
    /// The value of a `Kind::Uint` flag.
    Uint(u64),
    /// The value of a `Kind::Int` or `Kind::Size` flag.
    Int(i64),
    /// The value of a `Kind::Text` or `Kind::OneOf` flag.
    Text(String),
    /// The value of a `Kind::Span` flag, in nanoseconds. Like Go's `time.Duration`, it may be negative.
    Span(i64),
    /// The value of a `Kind::Urls` flag.
    Urls(Vec<Url>),
    /// The value of a flag that takes a list, such as `Kind::Origins`, `Kind::Set` or `Kind::List`.
    List(Vec<String>),
    /// The value of a `Kind::Gates` flag, with the gates in the order in which they were given.
    Gates(Vec<(&'static str, bool)>),
    /// The value of a `Kind::Nothing` flag.
    Nothing,
}

/// Converts a number of nanoseconds to a `Duration`. A negative number becomes zero.
pub fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

/// Parses the value of a flag or of its environment variable. The error texts are Go's.
pub fn parse(kind: Kind, text: &str) -> Result<Value, String> {
    match kind {
        Kind::Bool => parse_bool(text)
            .map(Value::Bool)
            .ok_or_else(|| PARSE_ERROR.to_string()),
        Kind::Uint => parse_uint(text, 64).map(Value::Uint).map_err(NumberError::text),
        Kind::Uint32 => parse_uint(text, 32)
            .map(Value::Uint)
            .map_err(|error| uint32_error(text, error)),
        Kind::Int => parse_int(text).map(Value::Int).map_err(NumberError::text),
        Kind::Size => parse(Kind::Int, text).or_else(|error| {
            let size = gocompat::parse_size(text).and_then(|size| i64::try_from(size).ok());
            size.map(Value::Int).ok_or(error)
        }),
        Kind::Text => Ok(Value::Text(text.to_string())),
        Kind::Span => parse_duration(text)
            .map(Value::Span)
            .ok_or_else(|| PARSE_ERROR.to_string()),
        Kind::Urls if text.is_empty() => Ok(Value::Urls(Vec::new())),
        Kind::Urls => url::parse_list(text).map(Value::Urls),
        Kind::Origins if text.is_empty() || text == "*" => Ok(Value::List(vec![text.to_string()])),
        Kind::Origins => {
            let urls = url::parse_list(text)?;
            Ok(Value::List(urls.iter().map(Url::to_string).collect()))
        }
        Kind::Set => {
            let mut items: Vec<String> = text.split(',').map(str::to_string).collect();
            items.sort();
            items.dedup();
            Ok(Value::List(items))
        }
        Kind::List if text.is_empty() => Ok(Value::List(Vec::new())),
        Kind::List => Ok(Value::List(text.split(',').map(str::to_string).collect())),
        Kind::OneOf(choices) if choices.contains(&text) => Ok(Value::Text(text.to_string())),
        Kind::OneOf(_) => Err("invalid value".to_string()),
        Kind::SomeOf(choices) => match text.split(',').find(|item| !choices.contains(item)) {
            Some(wrong) => Err(format!("invalid value {}", quote(wrong))),
            None => Ok(Value::Text(text.to_string())),
        },
        Kind::Gates => parse_gates(text).map(Value::Gates),
        Kind::Nothing => Ok(Value::Nothing),
    }
}

const PARSE_ERROR: &str = "parse error";

#[derive(Debug, PartialEq)]
enum NumberError {
    Syntax,
    Range,
}

impl NumberError {
    fn text(self) -> String {
        match self {
            NumberError::Syntax => PARSE_ERROR.to_string(),
            NumberError::Range => "value out of range".to_string(),
        }
    }
}

/// Formats an error for a `Kind::Uint32` flag, for which etcd passes on Go's `strconv` message (pkg/flags/uint32.go).
fn uint32_error(text: &str, error: NumberError) -> String {
    let words = match error {
        NumberError::Syntax => "invalid syntax".to_string(),
        NumberError::Range => error.text(),
    };
    format!("strconv.ParseUint: parsing {}: {words}", quote(text))
}

/// Go's `ParseUint(text, 0, bits)`: a prefix selects the base, and underscores may separate digits.
fn parse_uint(text: &str, bits: u32) -> Result<u64, NumberError> {
    let lower = text.to_ascii_lowercase();
    let (base, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, &lower[..]),
    };
    // A single underscore is allowed between digits, and after the prefix of the base.
    let prefixed = digits.len() < lower.len();
    let misplaced = digits.ends_with('_') || digits.contains("__") || (!prefixed && digits.starts_with('_'));
    let plain: String = digits.chars().filter(|c| *c != '_').collect();
    if plain.is_empty() || misplaced || !plain.chars().all(|c| c.is_digit(base)) {
        return Err(NumberError::Syntax);
    }
    let value = u64::from_str_radix(&plain, base).map_err(|_| NumberError::Range)?;
    if bits < 64 && value >> bits != 0 {
        return Err(NumberError::Range);
    }
    Ok(value)
}

fn parse_int(text: &str) -> Result<i64, NumberError> {
    let (negative, digits) = match text.as_bytes() {
        [b'-', ..] => (true, &text[1..]),
        [b'+', ..] => (false, &text[1..]),
        _ => (false, text),
    };
    let magnitude = i128::from(parse_uint(digits, 64)?);
    i64::try_from(if negative { -magnitude } else { magnitude }).map_err(|_| NumberError::Range)
}

/// The maturity of a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateMaturity {
    /// The feature may be removed again. It is disabled by default.
    Alpha,
    /// The feature will stay. It is enabled by default.
    Beta,
}

impl GateMaturity {
    /// The name in metrics.
    pub const fn label(self) -> &'static str {
        match self {
            GateMaturity::Alpha => "ALPHA",
            GateMaturity::Beta => "BETA",
        }
    }
}

/// A feature gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate {
    pub name: &'static str,
    /// The maturity of its feature.
    pub maturity: GateMaturity,
}

const fn alpha(name: &'static str) -> Gate {
    let maturity = GateMaturity::Alpha;
    Gate { name, maturity }
}

const fn beta(name: &'static str) -> Gate {
    let maturity = GateMaturity::Beta;
    Gate { name, maturity }
}

/// The feature gates of etcd 3.7. `AllAlpha` and `AllBeta` are shortcuts that set every alpha or beta gate at once.
pub const ALL_GATES: [Gate; 11] = [
    alpha("AllAlpha"),
    beta("AllBeta"),
    alpha("CompactHashCheck"),
    beta("FastLeaseKeepAlive"),
    alpha("InitialCorruptCheck"),
    alpha("LeaseCheckpoint"),
    alpha("LeaseCheckpointPersist"),
    alpha("PriorityRequest"),
    alpha("SetMemberLocalAddr"),
    alpha("StopGRPCServiceOnDefrag"),
    beta("TxnModeWriteWithSharedBuffer"),
];

/// Returns the names of the enabled gates. A gate's own setting takes precedence over `AllAlpha` and `AllBeta`, which
/// in turn take precedence over the gate's default.
pub fn gates_on(given: &[(&'static str, bool)]) -> Vec<&'static str> {
    let last = |name: &str| {
        let found = given.iter().rev().find(|(known, _)| *known == name);
        found.map(|(_, on)| *on)
    };
    let is_on = |gate: &Gate| {
        let (all, default) = match gate.maturity {
            _ if gate.name.starts_with("All") => ("", false),
            GateMaturity::Alpha => ("AllAlpha", false),
            GateMaturity::Beta => ("AllBeta", true),
        };
        last(gate.name).or_else(|| last(all)).unwrap_or(default)
    };
    let on = ALL_GATES.iter().filter(|gate| is_on(gate));
    on.map(|gate| gate.name).collect()
}

fn parse_gates(text: &str) -> Result<Vec<(&'static str, bool)>, String> {
    let mut gates = Vec::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let Some((name, on)) = item.split_once('=') else {
            return Err(format!("missing bool value for {}", item.trim()));
        };
        let name = name.trim();
        let on = on.trim();
        let Some(on_value) = parse_bool(on) else {
            return Err(format!(
                "invalid value of {name}={on}, err: strconv.ParseBool: parsing {}: invalid syntax",
                quote(on)
            ));
        };
        let known = ALL_GATES.iter().find(|gate| gate.name == name);
        let gate = known.ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
        gates.push((gate.name, on_value));
    }
    Ok(gates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_as_in_go() {
        for (text, expect) in [
            ("10", Ok(10)),
            ("0x1f", Ok(31)),
            ("010", Ok(8)),
            ("0b11", Ok(3)),
            ("1_000", Ok(1000)),
            ("0x_ff", Ok(255)),
            ("", Err(NumberError::Syntax)),
            ("-1", Err(NumberError::Syntax)),
            ("1_", Err(NumberError::Syntax)),
            ("_1", Err(NumberError::Syntax)),
            ("08", Err(NumberError::Syntax)),
            ("18446744073709551616", Err(NumberError::Range)),
        ] {
            assert_eq!(parse_uint(text, 64), expect, "{text}");
        }
        assert_eq!(parse_int("-5"), Ok(-5));
        assert_eq!(parse_int("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(parse_int("9223372036854775808"), Err(NumberError::Range));
        assert_eq!(parse_int("--1"), Err(NumberError::Syntax));
        assert_eq!(
            parse(Kind::Uint32, "x"),
            Err("strconv.ParseUint: parsing \"x\": invalid syntax".to_string())
        );
    }

    #[test]
    fn the_setting_of_a_gate_takes_precedence_over_that_of_its_stage() {
        let on = |given: &[(&'static str, bool)], gate: &str| gates_on(given).contains(&gate);
        assert!(on(&[], "FastLeaseKeepAlive") && !on(&[], "LeaseCheckpoint"));
        assert!(!on(&[], "AllBeta"));
        let given = [("AllAlpha", true), ("LeaseCheckpoint", false), ("AllBeta", false)];
        assert!(on(&given, "CompactHashCheck") && !on(&given, "LeaseCheckpoint"));
        assert!(!on(&given, "FastLeaseKeepAlive") && on(&given, "AllAlpha"));
        assert!(on(
            &[("LeaseCheckpoint", false), ("LeaseCheckpoint", true)],
            "LeaseCheckpoint"
        ));
    }

    #[test]
    fn unknown_gates_are_refused() {
        assert_eq!(
            parse(Kind::Gates, "InitialCorruptCheck=true,,LeaseCheckpoint=0"),
            Ok(Value::Gates(vec![
                ("InitialCorruptCheck", true),
                ("LeaseCheckpoint", false)
            ]))
        );
        for (text, error) in [
            ("X=true", "unrecognized feature gate: X"),
            ("LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
        ] {
            assert_eq!(parse(Kind::Gates, text), Err(error.to_string()));
        }
    }
}
