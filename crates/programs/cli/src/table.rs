//! The `-w table` format, with borders, upper-case headers and right-aligned cells. If the terminal is too narrow, the
//! table is transposed, and if it still doesn't fit, each row is printed as a separate list.

use comfy_table::presets::NOTHING;
use comfy_table::{Cell, CellAlignment, ContentLineStyle, LineStyle, Table, TableStyle};

use crate::screen;

/// The borders that etcdctl draws.
const BORDERS: TableStyle = TableStyle::new()
    .top_border(LineStyle::new('┌', '─', '┬', '┐'))
    .header_lines(ContentLineStyle::new('│', '│', '│'))
    .header_separator(LineStyle::new('├', '─', '┼', '┤'))
    .content_lines(ContentLineStyle::new('│', '│', '│'))
    .bottom_border(LineStyle::new('└', '─', '┴', '┘'));

/// Renders the rows as a table, or in a narrower layout if the table doesn't fit the terminal. The result has no
/// trailing newline.
pub(crate) fn render(head: &[&str], rows: &[Vec<String>]) -> String {
    let table = draw(head, rows);
    let width = table.lines().next().unwrap_or_default().chars().count();
    match screen::width() {
        Some(columns) if columns < width => narrow(head, rows, columns),
        _ => table,
    }
}

/// Columns without borders.
pub(crate) fn aligned(head: &[&str], mut rows: Vec<Vec<String>>) -> String {
    rows.insert(0, head.iter().map(|title| title.to_uppercase()).collect());
    without_borders(rows)
}

fn without_borders(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(NOTHING)
        .add_rows(rows.into_iter().map(|row| cells(&row)));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// The layout for narrow terminals: the transposed table if it fits in `width`, otherwise one list per row.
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

/// Transposes the table, so that each line has a column title followed by that column's cells.
fn columns(head: &[&str], rows: &[Vec<String>]) -> String {
    without_borders(head.iter().enumerate().map(|(at, name)| {
        let cells = rows.iter().map(|row| row[at].clone());
        std::iter::once(title(name)).chain(cells).collect()
    }))
}

fn cells(row: &[String]) -> Vec<Cell> {
    row.iter().map(|text| Cell::new(screen::one_line(text))).collect()
}

fn title(name: &str) -> String {
    name.to_uppercase().replace('_', " ")
}

fn draw(head: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table
        .load_style(BORDERS)
        .add_rows(rows.iter().map(|row| cells(row)));
    let widths = table.column_max_content_widths();
    table.set_header(head.iter().enumerate().map(|(at, name)| {
        // If a title can't be centred exactly, etcd's etcdctl puts the spare space on the right, whereas comfy-table
        // puts it on the left. Appending a space to the title makes our output match etcd's.
        let has_room = widths
            .get(at)
            .is_some_and(|&width| usize::from(width) > name.len());
        Cell::new(title(name) + if has_room { " " } else { "" }).set_alignment(CellAlignment::Center)
    }));
    for column in table.column_iter_mut() {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.to_string()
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
        assert_eq!(super::draw(&["id"], &[]), "┌────┐\n│ ID │\n├────┤\n└────┘");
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
