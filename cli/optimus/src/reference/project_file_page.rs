//! Generates `project-file.md` from the field table.

use optimus_common::spec::{self, Kind};

use super::{check_page, code_block, markdown};

const INTRODUCTION: &str = "\
# Project file reference

`optimus.toml` describes the workloads of a project. A file with one workload sets the fields at the top level. A file with several
has a section for each: `[service.NAME]`, `[job.NAME]` or `[daemon.NAME]`.

`optimus explain FIELD` prints an entry of this page, and `optimus validate` checks a file without a server.

";

#[test]
fn reference_page_project_file_is_current() {
    let mut fields: Vec<_> = spec::field_names()
        .into_iter()
        .filter_map(spec::field)
        .collect();
    // Keep the order of the table, but put each nested field under its parent.
    let names = spec::field_names();
    fields.sort_by_key(|field| names.iter().position(|name| *name == parent(field.name)));
    let index = fields
        .iter()
        .filter(|field| parent(field.name) == field.name);
    let index: Vec<String> = index
        .map(|field| {
            format!(
                "[`{}`](#{})",
                field.name,
                field.name.replace('.', "").to_lowercase()
            )
        })
        .collect();
    let mut page = format!("{INTRODUCTION}Fields: {}.\n\n", index.join(", "));
    for field in fields {
        let level = if parent(field.name) == field.name {
            "##"
        } else {
            "###"
        };
        page += &format!("{level} `{}`\n\n{}\n\n", field.name, markdown(field.about));
        page += &format!(
            "- Type: {}\n- Default: {}\n",
            markdown(field.takes),
            markdown(field.default)
        );
        let kinds = field.kinds();
        if !kinds.is_empty()
            && [Kind::Service, Kind::Job, Kind::Daemon]
                .iter()
                .any(|kind| !kinds.contains(kind))
        {
            page += &format!(
                "- Only for: {}\n",
                kinds
                    .iter()
                    .map(|kind| kind.as_str())
                    .collect::<Vec<_>>()
                    .join(", ")
            );
        }
        if !field.available {
            page += "- Not available yet: a deploy that uses this field is rejected.\n";
        }
        page += &format!("\n{}", code_block("toml", field.example));
    }
    check_page("project-file.md", &page);
}

/// Returns the top-level field that a field belongs to. `env.NAME` is the overlay section, not a key of `env`.
fn parent(name: &str) -> &str {
    name.split_once('.')
        .filter(|_| name != "env.NAME")
        .map_or(name, |(parent, _)| parent)
}
