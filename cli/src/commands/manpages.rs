//! `optimus manpages`: writes the man pages that the packages install.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Command;
use clap_mangen::Man;

use super::{help, parse};
use crate::ui::error::Failure;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory for the pages; created if missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let mut root = parse::command();
    root.build();
    std::fs::create_dir_all(&args.dir)
        .with_context(|| format!("cannot create {}", args.dir.display()))?;
    Ok(write_pages(&args.dir, &root, None)?)
}

/// Writes the page of a command and the pages of its visible subcommands.
fn write_pages(dir: &Path, command: &Command, parent: Option<&str>) -> anyhow::Result<()> {
    let name = parent.map_or_else(
        || command.get_name().to_owned(),
        |parent| format!("{parent}-{}", command.get_name()),
    );
    let path = dir.join(format!("{name}.1"));
    std::fs::write(&path, render(command, &name, parent)?)
        .with_context(|| format!("cannot write {}", path.display()))?;
    visible(command).try_for_each(|subcommand| write_pages(dir, subcommand, Some(&name)))
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
}

/// Renders one page. It has no date, so that builds are reproducible.
fn render(command: &Command, name: &str, parent: Option<&str>) -> io::Result<Vec<u8>> {
    let man = Man::new(command.clone());
    let mut page = Vec::new();
    // Justification and hyphenation would split flags and paths. Newer versions of groff read AD and HY at each paragraph.
    writeln!(page, ".ds AD l\n.nr HY 0")?;
    writeln!(
        page,
        ".TH \"{}\" 1 \"\" \"Optimus {}\" \"Optimus Manual\"",
        escape(&name.to_uppercase()),
        env!("CARGO_PKG_VERSION")
    )?;
    writeln!(page, ".ad l\n.nh")?;
    man.render_name_section(&mut page)?;
    writeln!(page, ".SH SYNOPSIS")?;
    for line in command
        .clone()
        .render_usage()
        .to_string()
        .trim_start_matches("Usage:")
        .lines()
    {
        writeln!(page, "\\&{}\n.br", escape(line.trim()))?;
    }
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if visible(command).next().is_some() {
        man.render_subcommands_section(&mut page)?;
    }
    let after_help = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    let (notes, examples) = after_help
        .split_once("Examples:\n")
        .unwrap_or((&after_help, ""));
    verbatim_section(&mut page, "NOTES", notes)?;
    verbatim_section(&mut page, "EXAMPLES", examples)?;
    match parent {
        Some(parent) => writeln!(page, ".SH \"SEE ALSO\"\n.BR {} (1)", escape(parent))?,
        None => verbatim_section(
            &mut page,
            "EXIT STATUS",
            help::EXIT_CODES.trim_start_matches("Exit codes"),
        )?,
    }
    Ok(page)
}

/// Writes a section that keeps the line breaks and alignment of `text`, unless the text is empty.
fn verbatim_section(page: &mut Vec<u8>, title: &str, text: &str) -> io::Result<()> {
    if text.trim().is_empty() {
        return Ok(());
    }
    writeln!(page, ".SH \"{title}\"\n.nf")?;
    for line in text.trim_matches('\n').lines() {
        // The zero-width `\&` keeps a leading dot from starting a request.
        writeln!(
            page,
            "\\&{}",
            escape(line.strip_prefix("  ").unwrap_or(line))
        )?;
    }
    writeln!(page, ".fi")
}

/// Escapes the characters that groff would interpret or replace with typographic ones, so that commands can be copied.
fn escape(text: &str) -> String {
    let escapes = [
        ('\\', r"\e"),
        ('-', r"\-"),
        ('\'', r"\(aq"),
        ('`', r"\(ga"),
        ('~', r"\(ti"),
        ('^', r"\(ha"),
    ];
    escapes
        .into_iter()
        .fold(text.to_owned(), |text, (character, escaped)| {
            text.replace(character, escaped)
        })
}
