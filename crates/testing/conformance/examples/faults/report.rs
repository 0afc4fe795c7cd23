//! Formats the results as rows of Markdown tables.

use std::collections::BTreeSet;

use serde_json::Value;

pub const FIGURES_HEAD: &str = "\
| fault | program | no writes, s | no reads, s | no renewals, s | median write, ms | CPU, s | the member |
|---|---|---:|---:|---:|---:|---:|---|";
pub const MESSAGES_HEAD: &str = "\
| fault | program | errors of its clients | errors of other clients | warnings and errors in its server log |
|---|---|---|---|---|";

const KINDS: [&str; 3] = ["write", "read", "renewal"];

/// What we measured while the fault was injected into member 0.
pub struct Outcome {
    /// The results of the probes, by member and kind of request.
    pub probes: Value,
    pub cpu_seconds: f64,
    pub log: String,
    pub has_exited: bool,
    pub leads: bool,
}

impl Outcome {
    /// Formats the measurements. Each cell shows member 0's value, followed by the worse value of the other two
    /// members.
    pub fn figures(&self) -> String {
        let cell = |kind: &str, field: &str, digits: usize| {
            let [own, second, third] = [0, 1, 2].map(|at| self.probes[at][kind][field].as_f64());
            let others = second.zip(third).map(|(second, third)| second.max(third));
            [own, others]
                .map(|figure| figure.map_or("–".to_owned(), |figure| format!("{figure:.digits$}")))
                .join(" / ")
        };
        let outages = KINDS.map(|kind| cell(kind, "outage_s", 1)).join(" | ");
        let state = match (self.has_exited, self.leads) {
            (true, _) => "exits",
            (false, true) => "leads",
            (false, false) => "loses leadership",
        };
        format!(
            "{outages} | {} | {:.1} | {state}",
            cell("write", "p50_ms", 0),
            self.cpu_seconds
        )
    }

    pub fn messages(&self) -> String {
        let errors = |members: &[usize]| {
            let probes = members
                .iter()
                .flat_map(|at| KINDS.map(|kind| &self.probes[at][kind]));
            list(
                probes
                    .filter_map(|probe| probe["errors"].as_object())
                    .flat_map(|errors| errors.keys().cloned()),
            )
        };
        let lines = self.log.lines().flat_map(serde_json::from_str::<Value>);
        let warnings = lines.filter(|line| line["level"] != "info");
        let texts = warnings.filter_map(|line| line["msg"].as_str().map(str::to_owned));
        format!("{} | {} | {}", errors(&[0]), errors(&[1, 2]), list(texts))
    }
}

fn list(texts: impl Iterator<Item = String>) -> String {
    let distinct: BTreeSet<String> = texts.map(|text| format!("`{text}`")).collect();
    Vec::from_iter(distinct).join(", ")
}
