//! Lays out borderless tables and fits them to the terminal.
//!
//! The header of a column decides what happens to it when the table is too wide: see
//! [`ColumnKind`]. Widths are measured without colour codes.

use super::output::Paint;

/// Spaces between columns.
const GAP: usize = 2;
/// Width that a free-text column keeps before other columns are dropped to make space for it.
const TEXT_RESERVED: usize = 28;
/// A free-text column that would be narrower than this is dropped.
const TEXT_MIN: usize = 10;

const ESSENTIAL_HEADERS: [&str; 17] = [
    "FIELD",
    "OVERRIDE",
    "SUBJECT",
    "STATE",
    "SEVERITY",
    "READY",
    "NAME",
    "ID",
    "URL",
    "WORKLOAD",
    "REPLICA",
    "NODE",
    "ENVIRONMENT",
    "SCOPE",
    "USER",
    "PATH",
    "STATUS",
];
const TEXT_HEADERS: [&str; 24] = [
    "SET TO",
    "PROJECT FILE",
    "RECOMMENDATION",
    "SUMMARY",
    "COMMENT",
    "MATCHES",
    "WHEN",
    "RECEIVES",
    "LAST ERROR",
    "HOSTS",
    "LABEL",
    "REASON",
    "MESSAGE",
    "DETAIL",
    "DESCRIPTION",
    "ERROR",
    "OUTCOME",
    "COMMAND",
    "PERMISSIONS",
    "ROLES",
    "RESTRICTIONS",
    "ALLOWS",
    "FILTER",
    "USED BY",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnKind {
    /// Identifies the row or gives its status. Never truncated or dropped: if it does not fit, it moves below its row.
    Essential,
    /// Free text, which is truncated.
    Text,
    /// Shown in full or not at all. Columns further left have priority.
    Optional,
    /// An essential column whose cells are printed below their rows.
    Below,
}

#[derive(Clone, Copy)]
struct Column {
    kind: ColumnKind,
    /// Width of the widest cell, including the header.
    width: usize,
    is_empty: bool,
}

/// A rendered table.
pub struct Rendered<'a> {
    pub text: String,
    /// Headers of the non-empty columns that did not fit.
    pub dropped: Vec<&'a str>,
}

/// Renders a table, fitted to `max_width` if there is one.
pub fn render<'a>(
    header: &[&'a str],
    rows: &[Vec<String>],
    max_width: Option<usize>,
    paint: Paint,
) -> Rendered<'a> {
    let one_line = |row: &Vec<String>, at: usize| {
        row.get(at)
            .map(|cell| cell.replace(['\n', '\t'], " "))
            .unwrap_or_default()
    };
    let rows: Vec<Vec<String>> = rows
        .iter()
        .map(|row| (0..header.len()).map(|at| one_line(row, at)).collect())
        .collect();
    let measure = |(at, name): (usize, &&str)| {
        let widest = rows
            .iter()
            .map(|row| display_width(&row[at]))
            .max()
            .unwrap_or(0);
        Column {
            kind: column_kind(at, name, &rows),
            width: widest.max(display_width(name)),
            is_empty: widest == 0,
        }
    };
    let columns: Vec<Column> = header.iter().enumerate().map(measure).collect();
    let max_width = max_width.unwrap_or(usize::MAX);
    let below = columns_below(header, &columns, max_width);
    let mut in_row = columns.clone();
    for &at in &below {
        in_row[at].kind = ColumnKind::Below;
    }
    let widths = fit(&in_row, max_width);

    let header_row: Vec<String> = header.iter().map(|name| paint.dim(name)).collect();
    let mut lines = vec![render_row(&header_row, &widths)];
    for row in &rows {
        lines.push(render_row(row, &widths));
        for &at in below
            .iter()
            .filter(|&&at| !matches!(row[at].as_str(), "" | "-"))
        {
            lines.push(match header[at] {
                "URL" => format!("  {}", row[at]),
                name => format!("  {}: {}", name.to_lowercase(), row[at]),
            });
        }
    }
    let dropped = (0..header.len())
        .filter(|&at| widths[at].is_none() && !columns[at].is_empty && !below.contains(&at))
        .map(|at| header[at])
        .collect();
    Rendered {
        text: lines.join("\n"),
        dropped,
    }
}

/// Selects the essential columns that must leave the row, so that the others and some free text fit. URLs leave first, then
/// the widest columns.
fn columns_below(header: &[&str], columns: &[Column], max_width: usize) -> Vec<usize> {
    let mut needed: usize = columns
        .iter()
        .map(|column| match column.kind {
            ColumnKind::Essential => column.width + GAP,
            ColumnKind::Text if !column.is_empty => column.width.min(TEXT_MIN) + GAP,
            _ => 0,
        })
        .sum();
    let mut candidates: Vec<usize> = (1..columns.len())
        .filter(|&at| columns[at].kind == ColumnKind::Essential)
        .collect();
    candidates.sort_by_key(|&at| (header[at] == "URL", columns[at].width));
    let mut below = Vec::new();
    while needed > max_width.saturating_add(GAP)
        && let Some(at) = candidates.pop()
    {
        needed -= columns[at].width + GAP;
        below.push(at);
    }
    below
}

fn column_kind(position: usize, header: &str, rows: &[Vec<String>]) -> ColumnKind {
    let cells = || rows.iter().map(|row| &row[position]);
    // Only its release tells a canary from the stable replica of the same name.
    let has_roles = header == "RELEASE" && cells().any(|cell| cell.contains('('));
    let is_prose = cells().any(|cell| cell.contains(' ') && display_width(cell) > TEXT_RESERVED);
    if position == 0 || has_roles || ESSENTIAL_HEADERS.contains(&header) {
        ColumnKind::Essential
    } else if is_prose || TEXT_HEADERS.contains(&header) {
        ColumnKind::Text
    } else {
        ColumnKind::Optional
    }
}

/// Returns the width of each column, or `None` for a column that is dropped.
fn fit(columns: &[Column], max_width: usize) -> Vec<Option<usize>> {
    // Every column is charged one gap, but the last needs none.
    let mut free = max_width.saturating_add(GAP);
    if columns
        .iter()
        .map(|column| column.width + GAP)
        .sum::<usize>()
        <= free
    {
        return columns.iter().map(|column| Some(column.width)).collect();
    }
    let mut widths = vec![None; columns.len()];
    let texts = columns
        .iter()
        .filter(|column| column.kind == ColumnKind::Text && !column.is_empty)
        .count();
    for kind in [
        ColumnKind::Essential,
        ColumnKind::Text,
        ColumnKind::Optional,
    ] {
        let text_share = (free / texts.max(1))
            .saturating_sub(GAP)
            .clamp(TEXT_MIN, TEXT_RESERVED);
        for (column, width) in columns
            .iter()
            .zip(&mut widths)
            .filter(|(column, _)| column.kind == kind)
        {
            let available = free.saturating_sub(GAP);
            *width = match kind {
                ColumnKind::Essential => Some(column.width),
                ColumnKind::Below => None,
                _ if column.is_empty => None,
                ColumnKind::Text => (available >= column.width.min(TEXT_MIN))
                    .then_some(column.width.min(text_share).min(available)),
                ColumnKind::Optional => (available >= column.width).then_some(column.width),
            };
            free = free.saturating_sub(width.map_or(0, |width| width + GAP));
        }
    }
    // The remaining space goes to the truncated columns.
    for (column, width) in columns.iter().zip(&mut widths) {
        if let Some(width) = width {
            let extra = free.min(column.width - *width);
            *width += extra;
            free -= extra;
        }
    }
    widths
}

fn render_row(cells: &[String], widths: &[Option<usize>]) -> String {
    let mut line = String::new();
    for (cell, width) in cells.iter().zip(widths) {
        let Some(width) = *width else { continue };
        let cell = truncate(cell, width);
        line.push_str(&cell);
        line.push_str(&" ".repeat(width.saturating_sub(display_width(&cell)) + GAP));
    }
    line.trim_end().to_owned()
}

/// Shortens `text` to `width` columns and ends it with an ellipsis. Cuts between words if possible, so that a name or
/// URL in the text is either whole or absent.
pub fn truncate(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }
    let mut used = 0;
    let mut end = 0;
    let mut word_end = None;
    for (at, c) in visible_chars(text) {
        end = at;
        if c == ' ' {
            word_end = Some(at);
        }
        used += char_width(c);
        if used >= width {
            break;
        }
    }
    let kept = text[..word_end.unwrap_or(end)].trim_end();
    let reset = if kept.contains('\x1b') { "\x1b[0m" } else { "" };
    format!("{kept}…{reset}")
}

/// Returns the number of terminal columns that `text` occupies.
pub(super) fn display_width(text: &str) -> usize {
    visible_chars(text).map(|(_, c)| char_width(c)).sum()
}

/// Iterates over the characters of `text` and their byte offsets, skipping colour codes.
fn visible_chars(text: &str) -> impl Iterator<Item = (usize, char)> {
    let mut in_escape = false;
    text.char_indices().filter(move |&(_, c)| {
        let hidden = in_escape || c == '\x1b';
        in_escape = hidden && !c.is_ascii_alphabetic();
        !hidden
    })
}

fn char_width(c: char) -> usize {
    if c.is_ascii() {
        return 1;
    }
    // comfy-table has the Unicode width tables, but exposes them only through a table.
    let mut table = comfy_table::Table::new();
    table.add_row([c]);
    table
        .column_max_content_widths()
        .first()
        .map_or(1, |&width| usize::from(width))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(cells: &[&[&str]]) -> Vec<Vec<String>> {
        cells
            .iter()
            .map(|row| row.iter().map(|cell| (*cell).to_owned()).collect())
            .collect()
    }

    #[test]
    fn colour_codes_and_wide_characters_keep_columns_aligned() {
        let green = Paint(true).good("ok");
        let text = render(
            &["NAME", "AGE"],
            &rows(&[&[&green, "1s"], &["日本語", "2s"]]),
            None,
            Paint(false),
        )
        .text;
        assert_eq!(text, format!("NAME    AGE\n{green}      1s\n日本語  2s"));
    }

    #[test]
    fn optional_columns_are_dropped_and_text_is_truncated() {
        let header = ["NAME", "AGE", "ENDPOINT", "NODE", "REASON"];
        let rows = rows(&[&[
            "web",
            "1s",
            "http://10.0.0.1:8080",
            "fra-1",
            "the process exited with code 1 after 3 seconds",
        ]]);
        let table = render(&header, &rows, Some(50), Paint(false));
        assert_eq!(
            table.text,
            "NAME  AGE  NODE   REASON\nweb   1s   fra-1  the process exited with code 1…"
        );
        assert_eq!(table.dropped, ["ENDPOINT"]);
        for width in 13..100 {
            let text = render(&header, &rows, Some(width), Paint(false)).text;
            assert!(
                text.lines().all(|line| display_width(line) <= width) && text.contains("fra-1"),
                "{width}:\n{text}"
            );
        }
    }

    #[test]
    fn names_overflow_rather_than_break() {
        let table = render(
            &["WORKLOAD", "AGE", "REASON"],
            &rows(&[&["shop/production/web", "1s", ""]]),
            Some(10),
            Paint(false),
        );
        assert_eq!(table.text, "WORKLOAD\nshop/production/web");
        assert_eq!(table.dropped, ["AGE"]);
    }

    #[test]
    fn truncation_keeps_words_and_colour_codes_whole() {
        assert_eq!(truncate("see https://example.com/a", 20), "see…");
        assert_eq!(truncate("abcdefgh", 5), "abcd…");
        assert_eq!(
            truncate(&Paint(true).bad("out of memory"), 8),
            "\x1b[31mout of…\x1b[0m"
        );
    }

    #[test]
    fn text_urls_and_canaries_stay_visible_at_80_columns() {
        let name = "storefront/production/checkout-api";
        let text =
            "Raise the memory limit, because the replicas run out of memory every few minutes.";
        let url = "https://checkout-api-production-storefront.apps.example.com";
        for (header, cell, shown) in [
            ("RECOMMENDATION", text, "Raise the"),
            ("ANY PROSE", text, "Raise the"),
            ("URL", url, url),
            ("RELEASE", "2 (canary)", "2 (canary)"),
        ] {
            let rows = rows(&[&[name, "frankfurt-worker-12", text, cell]]);
            let table = render(
                &["WORKLOAD", "NODE", "REASON", header],
                &rows,
                Some(80),
                Paint(false),
            );
            assert!(
                table.dropped.is_empty() && table.text.contains(shown),
                "{}",
                table.text
            );
            assert!(
                table.text.lines().all(|line| display_width(line) <= 80),
                "{}",
                table.text
            );
        }
    }
}
