//! Tests that generate the project file, CLI and error code pages in `docs/reference` from the code, and fail if a page
//! is out of date. `UPDATE_EXPECT=1` rewrites the pages.

mod cli_page;
mod errors_page;
mod project_file_page;

use std::fs;
use std::path::Path;

fn check_page(name: &str, body: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/reference")
        .join(name);
    let page = format!(
        "<!-- Generated from the code by scripts/fix. Do not edit. -->\n\n{}\n",
        body.trim_end()
    );
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(&path, &page).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
    assert!(
        fs::read_to_string(&path).is_ok_and(|stored| stored == page),
        "docs/reference/{name} is out of date; run scripts/fix"
    );
}

/// Converts terminal text to one line of Markdown. Code spans are kept, and any other markup is escaped.
fn markdown(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut out = String::new();
    let mut in_code = false;
    for (at, c) in text.char_indices() {
        let rest = &text[at + c.len_utf8()..];
        if c == '`' && (in_code || (!rest.starts_with(' ') && rest.contains('`'))) {
            in_code = !in_code;
        } else if !in_code && "`\\*<$~".contains(c) {
            out.push('\\');
        }
        out.push(c);
    }
    out
}

/// Formats a table whose cells are Markdown. A table without rows is left out.
fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let line = |cells: [String; N]| {
        format!(
            "| {} |\n",
            cells.map(|cell| cell.replace('|', "\\|")).join(" | ")
        )
    };
    let rows: String = rows.into_iter().map(line).collect();
    if rows.is_empty() {
        rows
    } else {
        format!(
            "{}{}|\n{rows}\n",
            line(header.map(str::to_owned)),
            "|---".repeat(N)
        )
    }
}

fn code_block(language: &str, text: &str) -> String {
    format!(
        "```{language}\n{}\n```\n\n",
        text.trim_start_matches('\n').trim_end()
    )
}

#[test]
fn markup_is_escaped_outside_code_spans() {
    assert_eq!(
        markdown("Set $PORT_<NAME>,\n  or `a <b> *`"),
        "Set \\$PORT_\\<NAME>, or `a <b> *`"
    );
    assert_eq!(
        markdown("syntax (* ` ?) goes to `sh -c`"),
        "syntax (\\* \\` ?) goes to `sh -c`"
    );
    assert_eq!(
        table(["A", "B"], [["`x|y`".to_owned(), "z".to_owned()]]),
        "| A | B |\n|---|---|\n| `x\\|y` | z |\n\n"
    );
}
