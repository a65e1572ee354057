//! Adapts a downloaded Ruby, so that it installs gems without the programs of its packagers.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

use super::cache::children;

/// The RubyGems plugin that mise adds. Its first part lets native gems find the libraries that come with Ruby.
const PLUGIN: &str = "lib/ruby/site_ruby/rubygems_plugin.rb";
/// Begins the plugin's second part, which runs `mise` after each installation. Older versions fail without that program.
const RESHIM: &str = "module ReshimInstaller";
/// The beginning of a program's name in conda-forge's `rbconfig.rb`, as in `"x86_64-conda-linux-gnu-cc"`.
static CONDA_PROGRAM: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#""[^" \n]*-conda[a-z0-9_]*-linux-gnu-"#).expect("the pattern is valid")
});

/// Removes the calls of mise, and makes native gems use the compiler in `PATH`. A second call changes nothing. Blocking.
pub fn adapt(ruby: &Path) -> io::Result<()> {
    let Some(prefix) = ruby.ancestors().nth(2) else {
        return Ok(());
    };
    edit(prefix, &prefix.join(PLUGIN), |text| {
        text.split(RESHIM).next().unwrap_or(text).to_owned()
    })?;
    let versions = children(&prefix.join("lib/ruby"));
    for platform in versions.flat_map(|version| children(&version)) {
        edit(prefix, &platform.join("rbconfig.rb"), |text| {
            CONDA_PROGRAM.replace_all(text, "\"").into_owned()
        })?;
    }
    Ok(())
}

/// Replaces a file's text atomically, if the file exists. It follows no symlink out of `prefix`.
fn edit(prefix: &Path, file: &Path, change: impl Fn(&str) -> String) -> io::Result<()> {
    if !file.is_file() {
        return Ok(());
    }
    let file = fs::canonicalize(file)?;
    if !file.starts_with(fs::canonicalize(prefix)?) {
        return Ok(());
    }
    let text = fs::read_to_string(&file)?;
    let changed = change(&text);
    if changed == text {
        return Ok(());
    }
    let temporary = file.with_extension("new");
    let _ = fs::remove_file(&temporary); // it exists only after a crash
    let mut out = File::create_new(&temporary)?;
    out.set_permissions(fs::metadata(&file)?.permissions())?;
    out.write_all(changed.as_bytes())?;
    out.sync_all()?;
    fs::rename(temporary, file)
}
