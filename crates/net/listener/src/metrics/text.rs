//! Writes metrics in the Prometheus text format. Like the Prometheus client library for Go, it sorts metric families by
//! name.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

/// A page of metrics in the Prometheus text format. Metric families (all the values with one metric name) may be
/// written in any order.
#[derive(Debug, Default)]
pub struct Text {
    families: BTreeMap<String, String>,
    current: String,
}

impl Text {
    /// Starts a metric family by writing its `HELP` and `TYPE` lines. The values written next belong to this family.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        self.current = name.to_string();
        let family = self.families.entry(name.to_string()).or_default();
        family.clear();
        let _ = writeln!(family, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes a value. `labels` must already be escaped.
    pub fn labelled(&mut self, name: &str, labels: &str, value: impl Display) {
        let family = self.families.entry(self.current.clone()).or_default();
        family.push_str(name);
        if !labels.is_empty() {
            let _ = write!(family, "{{{labels}}}");
        }
        let _ = writeln!(family, " {value}");
    }

    /// Writes a value without labels.
    pub fn plain(&mut self, name: &str, value: impl Display) {
        self.labelled(name, "", value);
    }

    /// A counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        self.plain(name, value);
    }

    /// A gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        self.plain(name, value);
    }

    /// Returns the page. Like Go's client, this leaves out families without values.
    pub fn finish(self) -> String {
        let families = self.families.into_values();
        let filled = families.filter(|family| family.lines().nth(2).is_some());
        filled.collect()
    }
}

/// Escapes the value of a label.
pub fn label(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_sorted_and_empty_ones_are_left_out() {
        let mut text = Text::default();
        text.gauge("b", "Second.", 2u64);
        text.head("empty", "counter", "Nothing.");
        text.head("a", "counter", "First.");
        text.labelled("a", "x=\"1\"", 1u64);
        assert_eq!(
            text.finish(),
            "# HELP a First.\n# TYPE a counter\na{x=\"1\"} 1\n# HELP b Second.\n# TYPE b gauge\nb 2\n"
        );
    }
}
