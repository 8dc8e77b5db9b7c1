//! Renders text tables that fit the terminal width.
//!
//! If a table is too wide, optional columns are dropped first. If it still does not fit, the widest cells are wrapped.

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Number of spaces between columns.
const GAP: usize = 2;

/// Minimum width to which a column can be shrunk, in characters.
const WIDTH_MIN: usize = 8;

/// A text table. Every row must have one cell per heading.
pub struct Table<'a> {
    headings: Vec<&'a str>,
    rows: Vec<Vec<String>>,
}

impl<'a> Table<'a> {
    /// Creates a table with one heading for each column.
    pub fn new(headings: &[&'a str], mut rows: Vec<Vec<String>>) -> Self {
        if super::is_terminal() {
            rows.iter_mut().flatten().for_each(|cell| *cell = super::escape::escaped(cell));
        }
        Self { headings: headings.to_vec(), rows }
    }

    /// Drops the `optional` columns, in order, until the table fits within `width_max`.
    pub fn without_optional(mut self, optional: &[&str], width_max: Option<usize>) -> Self {
        for name in optional {
            if width_max.is_none_or(|max| total(&self.widths()) <= max) {
                break;
            }
            if let Some(column) = self.headings.iter().position(|heading| heading == name) {
                self.headings.remove(column);
                self.rows.iter_mut().for_each(|row| drop(row.remove(column)));
            }
        }
        self
    }

    /// Renders the table as text. If `width_max` is set, long cells are wrapped to fit.
    pub fn render(&self, width_max: Option<usize>, bold: bool) -> String {
        let widths = fitting(self.widths(), width_max);
        let heading = lines(&self.headings, &widths);
        let mut text = if bold { format!("\x1b[1m{}\x1b[0m\n", heading.trim_end()) } else { heading };
        for row in &self.rows {
            text.push_str(&lines(&row.iter().map(String::as_str).collect::<Vec<_>>(), &widths));
        }
        text
    }

    /// Returns the width of the widest cell in each column, including the heading.
    fn widths(&self) -> Vec<usize> {
        let width = |column: usize| {
            let cells = self.rows.iter().map(|row| row[column].width());
            cells.chain([self.headings[column].width()]).max().unwrap_or(0)
        };
        (0..self.headings.len()).map(width).collect()
    }
}

fn total(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + GAP * widths.len().saturating_sub(1)
}

/// Shrinks the widest columns until the table fits within `width_max`, but not below `WIDTH_MIN`.
fn fitting(widths: Vec<usize>, width_max: Option<usize>) -> Vec<usize> {
    let Some(width_max) = width_max.filter(|max| total(&widths) > *max) else { return widths };
    let narrowed = |limit: usize| -> Vec<usize> { widths.iter().map(|width| *width.min(&limit)).collect() };
    let limit = (WIDTH_MIN..width_max).rev().find(|limit| total(&narrowed(*limit)) <= width_max);
    narrowed(limit.unwrap_or(WIDTH_MIN))
}

/// Renders one table row, wrapping long cells onto additional lines.
fn lines(cells: &[&str], widths: &[usize]) -> String {
    let mut text = String::new();
    let mut rest = cells.to_vec();
    loop {
        let mut line = String::new();
        for (cell, width) in rest.iter_mut().zip(widths) {
            let (part, behind) = split(cell, *width);
            *cell = behind;
            line.push_str(part);
            line.push_str(&" ".repeat(width.saturating_sub(part.width()) + GAP));
        }
        text.push_str(line.trim_end());
        text.push('\n');
        if rest.iter().all(|cell| cell.is_empty()) {
            return text;
        }
    }
}

/// Splits `cell` after at most `width` columns, at a word boundary if possible.
fn split(cell: &str, width: usize) -> (&str, &str) {
    let mut used = 0;
    let overflows = |(_, c): &(usize, char)| {
        used += c.width().unwrap_or(1);
        used > width
    };
    if cell.width() <= width {
        return (cell, "");
    }
    let Some((end, _)) = cell.char_indices().find(overflows) else { return (cell, "") };
    // If a word ends exactly at the column width, break there. The space after it does not have to fit.
    let space = if cell[end..].starts_with(' ') { Some(end) } else { cell[..end].rfind(' ') };
    match space.filter(|space| *space > 0) {
        Some(space) => (&cell[..space], &cell[space + 1..]),
        None => cell.split_at(end),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(headings: &[&'static str], rows: &[&[&str]]) -> Table<'static> {
        Table::new(headings, rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect()).collect())
    }

    #[test]
    fn tables_are_as_wide_as_they_need_to_be() {
        let table = table(&["NAME", "N"], &[&["a", "1"], &["bökv", ""]]);
        assert_eq!(table.render(None, false), "NAME  N\na     1\nbökv\n");
        assert!(table.render(None, true).starts_with("\x1b[1mNAME  N\x1b[0m\n"));
    }

    #[test]
    fn wide_characters_line_up() {
        let table = table(&["KEY", "N"], &[&["設定設定設定", "1"], &["a", "2"]]);
        assert_eq!(table.render(None, false), "KEY           N\n設定設定設定  1\na             2\n");
        assert_eq!(table.render(Some(11), false), "KEY       N\n設定設定  1\n設定\na         2\n");
    }

    #[test]
    fn widest_cells_wrap() {
        let table =
            table(&["KEY", "VALUE", "N"], &[&["a", "many words in one line", "1"], &["b", "without_any_spaces", "2"]]);
        let expected =
            "KEY  VALUE       N\na    many words  1\n     in one\n     line\nb    without_an  2\n     y_spaces\n";
        assert_eq!(table.render(Some(18), false), expected);
        assert_eq!(table.render(Some(80), false), table.render(None, false));
    }

    #[test]
    fn optional_columns_are_dropped_first() {
        let table = || table(&["NAME", "HASH", "TERM"], &[&["a", "0123456789", "1"]]);
        assert_eq!(
            table().without_optional(&["HASH", "TERM"], Some(12)).render(Some(12), false),
            "NAME  TERM\na     1\n"
        );
        assert_eq!(table().without_optional(&["HASH"], None).render(None, false), table().render(None, false));
    }
}
