//! Timestamps in the names of rotated log files.

use std::time::SystemTime;

use gocompat::zap::timestamp;

/// Formats a time, to the millisecond, for use in a file name: `2006-01-02T15-04-05.000`.
pub fn for_names(time: SystemTime) -> String {
    let text = timestamp(time).replace(':', "-");
    // Cut off the microseconds and the `Z`.
    text[..text.len().saturating_sub(4)].to_string()
}

/// Whether `text` looks like a timestamp from [`for_names`].
pub fn is_for_names(text: &str) -> bool {
    const SHAPE: &[u8] = b"0000-00-00T00-00-00.000";
    let fits = |(byte, shape): (u8, &u8)| match shape {
        b'0' => byte.is_ascii_digit(),
        shape => byte == *shape,
    };
    text.len() == SHAPE.len() && text.bytes().zip(SHAPE).all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn file_name_times_have_milliseconds() {
        for (seconds, text) in [
            (0, "1970-01-01T00-00-00.000"),
            (951_782_400, "2000-02-29T00-00-00.000"),
        ] {
            let name = for_names(UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(7));
            assert_eq!(name, text);
            assert!(is_for_names(&name) && !is_for_names(&name[1..]));
        }
    }
}
