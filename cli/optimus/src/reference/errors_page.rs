//! Generates `errors.md` from the registry of error codes.

use optimus_cli::commands::help::EXIT_CODES;
use optimus_common::reason::{CODES, Code};

use super::{check_page, code_block, markdown, table};

const INTRODUCTION: &str = "\
# Error codes

API errors and the status of a replica or deployment carry a code such as `OPT-1104`. Codes never change their meaning, so scripts can
rely on them; messages may change. `optimus explain CODE` prints an entry, and every server serves it at `/errors/CODE`.

## Exit codes

";

#[test]
fn reference_page_errors_is_current() {
    let mut codes = CODES.to_vec();
    codes.sort_by_key(|code| code.code);
    let mut page = INTRODUCTION.to_owned();
    page += &code_block(
        "text",
        EXIT_CODES
            .split_once("\n\n")
            .map_or(EXIT_CODES, |(_title, list)| list),
    );
    page += "## Codes\n\n";
    let index = codes.iter().map(|Code { code, title, .. }| {
        [
            format!("[{code}](#{})", code.to_lowercase()),
            markdown(title),
        ]
    });
    page += &table(["Code", "Meaning"], index);
    for Code { code, title, about } in codes {
        page += &format!(
            "### {code}\n\n**{}**\n\n{}\n\n",
            markdown(title),
            markdown(about)
        );
    }
    check_page("errors.md", &page);
}
