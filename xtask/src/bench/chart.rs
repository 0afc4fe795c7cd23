//! Draws the README's benchmark chart from the output of `cargo xtask bench`.
//!
//! That output is a Markdown table, which is pasted into the performance page as it is. The chart is drawn from the
//! page, and a test fails if the two disagree, so the picture never shows a number that was not measured.

use std::fmt::Write;
use std::fs;

use crate::root;

const PAGE: &str = "docs/concepts/performance.md";
const IMAGE: &str = "docs/images/benchmark.svg";

/// The rows to draw: their first two cells in the table, and their label in the chart.
const BARS: [(&str, &str); 6] = [
    ("1 | put, 64 clients", "CPU per write, one member"),
    ("3 | put, 64 clients", "CPU per write, three members"),
    ("3 | linearizable get, 256 clients", "CPU per read, three members"),
    (
        "1 | 1,000,000 keys of 256 B: memory",
        "Memory with a million keys",
    ),
    (
        "1 | 1,000,000 keys of 256 B: ready after SIGKILL",
        "Restart after a crash",
    ),
    (
        "1 | put during a defragmentation of 570 MB: slowest",
        "Slowest write during a defrag",
    ),
];

// The layout, in pixels.
const TOP: usize = 48;
const ROW_HEIGHT: usize = 42;
const BAR_LEFT: f64 = 230.0;
const BAR_WIDTH: f64 = 430.0;

const STYLE: &str = "\
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.card { fill: #f6f8fa } .etcd { fill: #8c959f } .ours { fill: #1f63c6 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .card { fill: #161b22 } .etcd { fill: #6e7681 } .ours { fill: #58a6ff }
}";

/// Redraws the chart.
pub fn write() -> Result<(), String> {
    let page = fs::read_to_string(root().join(PAGE)).map_err(|error| format!("{PAGE}: {error}"))?;
    fs::write(root().join(IMAGE), draw(&page)?).map_err(|error| format!("{IMAGE}: {error}"))
}

/// Returns the results of etcd and Mainstay in a row, each as a number and as its text with the unit.
fn results<'a>(page: &'a str, row: &str) -> Option<[(f64, &'a str); 2]> {
    let start = format!("| {row} | ");
    let cells = page.lines().find_map(|line| line.strip_prefix(&start))?;
    let mut results = (cells.split(" | ")).map(|cell| Some((cell.split(' ').next()?.parse().ok()?, cell)));
    Some([results.next()??, results.next()??])
}

fn draw(page: &str) -> Result<String, String> {
    let height = TOP + BARS.len() * ROW_HEIGHT + 4;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{height}" viewBox="0 0 760 {height}">
<title>Mainstay compared with etcd 3.7. Shorter bars are better.</title>
<style>
{STYLE}
</style>
<rect class="card" width="760" height="{height}" rx="8"/>
<text x="20" y="28">Shorter bars are better</text>
<rect class="etcd" x="230" y="17" width="13" height="13" rx="2"/><text x="250" y="28">etcd 3.7</text>
<rect class="ours" x="330" y="17" width="13" height="13" rx="2"/><text x="350" y="28">Mainstay</text>
"#
    );
    for (number, (row, label)) in BARS.iter().enumerate() {
        let [etcd, ours] = results(page, row).ok_or_else(|| format!("{PAGE} has no results for `{row}`"))?;
        let top = TOP + number * ROW_HEIGHT;
        let _ = writeln!(svg, r#"<text x="20" y="{}">{label}</text>"#, top + 19);
        // The rows have different units, so each is scaled to its own longer bar.
        for (class, y, (value, text)) in [("etcd", top, etcd), ("ours", top + 16, ours)] {
            let width = (BAR_WIDTH * value / etcd.0.max(ours.0)).max(1.0);
            let _ = writeln!(
                svg,
                r#"<rect class="{class}" x="{BAR_LEFT}" y="{y}" width="{width:.0}" height="13" rx="2"/><text x="{:.0}" y="{}">{text}</text>"#,
                BAR_LEFT + width + 6.0,
                y + 11
            );
        }
    }
    Ok(svg + "</svg>\n")
}

#[test]
fn the_chart_shows_the_published_results() {
    let read = |path| fs::read_to_string(root().join(path)).expect(path);
    assert!(
        draw(&read(PAGE)) == Ok(read(IMAGE)),
        "{IMAGE} is out of date: run `cargo xtask bench --chart`"
    );
}
