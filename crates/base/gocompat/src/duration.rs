//! Durations such as `1h30m` and `100ms`.

use std::time::Duration;

/// Parses a duration into nanoseconds, as `time.ParseDuration` does. Returns `None` where that fails.
pub fn parse_duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }
    let mut nanos = 0_i128;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        nanos = nanos.saturating_add(nanos_of(number, unit)?);
        if after.is_empty() {
            break;
        }
        rest = after;
    }
    i64::try_from(if text.starts_with('-') { -nanos } else { nanos }).ok()
}

/// Parses the value of a command-line flag with [`parse_duration`]. A negative duration becomes zero.
pub fn parse_duration_flag(text: &str) -> Result<Duration, &'static str> {
    let nanos = parse_duration(text).ok_or("a duration needs a unit, as in 500ms, 5s or 1m30s")?;
    Ok(Duration::from_nanos(nanos.try_into().unwrap_or(0)))
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

fn nanos_of(number: &str, unit: &str) -> Option<i128> {
    let unit = match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || whole.len() > 19 {
        return None;
    }
    // Digits beyond the 18th amount to less than a nanosecond, even if the unit is hours.
    let (fraction, below) = fraction.split_at(fraction.len().min(18));
    if below.contains('.') {
        return None;
    }
    let digits = |text: &str| {
        if text.is_empty() {
            Some(0)
        } else {
            text.parse::<i128>().ok()
        }
    };
    let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
    Some(digits(whole)? * unit + digits(fraction)? * unit / scale)
}

/// Formats a duration as `Duration.String` does: `1m0s`, `100ms`, `1.5µs`, `0s`.
pub fn duration(span: Duration) -> String {
    let nanos = span.as_nanos();
    let seconds = span.as_secs();
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(nanos, 3)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(nanos, 6)),
        _ => {
            let rest = decimal(nanos % 60_000_000_000, 9);
            match (seconds / 3600, seconds / 60 % 60) {
                (0, 0) => format!("{rest}s"),
                (0, minutes) => format!("{minutes}m{rest}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{rest}s"),
            }
        }
    }
}

/// Formats `value` with its last `places` digits after the decimal point, without trailing zeros.
fn decimal(value: u128, places: usize) -> String {
    let unit = 10_u128.pow(places as u32);
    let text = format!("{}.{:0places$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_formatted_as_in_go() {
        // The expected values come from Go's `time.ParseDuration` and `Duration.String`.
        for (text, nanos, printed) in [
            ("0", 0, "0s"),
            ("12ns", 12, "12ns"),
            ("1h", 3_600_000_000_000, "1h0m0s"),
            ("1h30m", 5_400_000_000_000, "1h30m0s"),
            ("100ms", 100_000_000, "100ms"),
            ("4.842775ms", 4_842_775, "4.842775ms"),
            ("1.5s", 1_500_000_000, "1.5s"),
            (".5s", 500_000_000, "500ms"),
            ("1.s", 1_000_000_000, "1s"),
            ("+1m", 60_000_000_000, "1m0s"),
            ("1us", 1_000, "1µs"),
            ("1500ns", 1_500, "1.5µs"),
            ("0.00000000000028h", 1, "1ns"),
            ("72h3m0.5s", 259_380_500_000_000, "72h3m0.5s"),
        ] {
            assert_eq!(parse_duration(text), Some(nanos), "{text}");
            assert_eq!(duration(Duration::from_nanos(nanos as u64)), printed, "{text}");
        }
        assert_eq!(parse_duration("-2s"), Some(-2_000_000_000));
        for text in [
            "",
            "5",
            "s",
            "1",
            "1.s.",
            "1x",
            "-",
            "+-1s",
            "9999999h",
            "1h 2m",
            "1..5s",
            ".s",
            "1m3",
            "1.0000000000000000000.5s",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
        let endless = "9999999999999999999h".repeat(1000);
        assert_eq!(parse_duration(&endless), None);
    }
}
