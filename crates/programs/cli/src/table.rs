//! The format `-w table`: borders, upper-case headers, and cells aligned to the right. On a terminal that is too narrow
//! for the table, its rows become columns, or if that is still too wide, lists.

use terminal_size::{Width, terminal_size_of};

/// The table, or the lists, without a newline at the end.
pub(crate) fn render(head: &[&str], rows: &[Vec<String>]) -> String {
    let table = draw(head, rows);
    let width = table.lines().next().unwrap_or_default().chars().count();
    match terminal_size_of(std::io::stdout()) {
        Some((Width(columns), _)) if usize::from(columns) < width => narrow(head, rows, usize::from(columns)),
        _ => table,
    }
}

/// Columns without borders.
pub(crate) fn aligned(head: &[&str], mut rows: Vec<Vec<String>>) -> String {
    rows.insert(0, head.iter().map(|title| title.to_uppercase()).collect());
    let width = |at: usize| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| cell.clone() + &" ".repeat(width + 2 - cell.chars().count()));
        cells.collect::<String>().trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// The rows as columns if `width` is enough for them. Otherwise each row is a list, with an empty line in between.
fn narrow(head: &[&str], rows: &[Vec<String>], width: usize) -> String {
    let turned = columns(head, rows);
    if turned.lines().all(|line| line.chars().count() <= width) {
        return turned;
    }
    let lists: Vec<String> = rows
        .iter()
        .map(|row| columns(head, std::slice::from_ref(row)))
        .collect();
    lists.join("\n\n")
}

/// A line for each title, with the cells of all rows.
fn columns(head: &[&str], rows: &[Vec<String>]) -> String {
    let longest =
        |cells: &mut dyn Iterator<Item = &str>| cells.map(|cell| cell.chars().count()).max().unwrap_or(0);
    let title_width = longest(&mut head.iter().copied());
    let widths: Vec<usize> = rows
        .iter()
        .map(|row| longest(&mut row.iter().map(String::as_str)))
        .collect();
    let line = |(at, name): (usize, &&str)| {
        let mut line = format!("{:<title_width$}", title(name));
        for (row, width) in rows.iter().zip(&widths) {
            line += &format!("  {:<width$}", row[at]);
        }
        line.trim_end().to_owned()
    };
    let lines: Vec<String> = head.iter().enumerate().map(line).collect();
    lines.join("\n")
}

fn title(name: &str) -> String {
    name.to_uppercase().replace('_', " ")
}

fn draw(head: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows
            .iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count());
        cells.max().unwrap_or(0).max(head[column].chars().count())
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |left: &str, middle: &str, right: &str| {
        let bars: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", bars.join(middle))
    };
    let mut out = line("┌", "┬", "┐");
    let heads: Vec<String> = head
        .iter()
        .zip(&widths)
        .map(|(cell, width)| format!(" {:^width$} ", title(cell)))
        .collect();
    out.push_str(&format!("│{}│\n", heads.join("│")));
    out.push_str(&line("├", "┼", "┤"));
    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!(" {cell:>width$} "))
            .collect();
        out.push_str(&format!("│{}│\n", cells.join("│")));
    }
    out.push_str(line("└", "┴", "┘").trim_end());
    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn tables_have_borders_and_upper_case_headers() {
        let rows = [vec![
            "127.0.0.1:23791".to_string(),
            "true".to_string(),
            String::new(),
        ]];
        let expected = "\
┌─────────────────┬────────┬───────┐
│    ENDPOINT     │ HEALTH │ ERROR │
├─────────────────┼────────┼───────┤
│ 127.0.0.1:23791 │   true │       │
└─────────────────┴────────┴───────┘";
        assert_eq!(super::draw(&["endpoint", "health", "error"], &rows), expected);
    }

    #[test]
    fn a_table_for_a_narrow_terminal_has_rows_as_columns_or_lists() {
        let row = |cells: [&str; 2]| cells.map(String::from).to_vec();
        let rows = [row(["a:2379", "true"]), row(["b:2379", "false"])];
        let narrow = |width| super::narrow(&["endpoint", "health"], &rows, width);
        assert_eq!(narrow(24), "ENDPOINT  a:2379  b:2379\nHEALTH    true    false");
        assert_eq!(
            narrow(23),
            "ENDPOINT  a:2379\nHEALTH    true\n\nENDPOINT  b:2379\nHEALTH    false"
        );
    }
}
