//! Embeds the built console (`web/dist/site`) as a table of files. If the console is not built, the binary serves a
//! page with build instructions instead, so Rust builds do not need Node. Release builds set [`REQUIRE_CONSOLE_ENV`].
//! Under `cargo install --git` the user has no checkout to build the console in, so this script builds it.
//! A debug build in a checkout embeds nothing, and records the console's directory instead.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// If this variable is set, the console is embedded in any profile, and a missing one fails the build.
const REQUIRE_CONSOLE_ENV: &str = "OPTIMUS_REQUIRE_CONSOLE";
/// If this variable is set, `cargo install --git` leaves the console out and does not need Node.js.
const SKIP_CONSOLE_ENV: &str = "OPTIMUS_SKIP_CONSOLE";
/// The file that cargo writes at the root of its own git checkouts.
const CARGO_CHECKOUT_MARKER: &str = ".cargo-ok";
/// The API description from which the console's types are generated.
const OPENAPI_DOCUMENT: &str = "docs/reference/openapi-v1.json";

fn main() -> io::Result<()> {
    let root =
        PathBuf::from(env::var("CARGO_MANIFEST_DIR").map_err(io::Error::other)?).join("../..");
    let out = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?);
    let dist = root.join("web/dist");
    let mut site = dist.join("site");
    let is_required = is_set(REQUIRE_CONSOLE_ENV);
    let is_installation = root.join(CARGO_CHECKOUT_MARKER).exists();
    if env::var_os("CARGO_FEATURE_HOST").is_none() {
        return Ok(());
    }
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug")
        && !is_required
        && !is_installation
    {
        return write_source(&out, Some(&site), "");
    }
    println!("cargo:rerun-if-changed={}", dist.display());
    if !site.join("index.html").exists() && is_installation && !is_set(SKIP_CONSOLE_ENV) {
        match build_console(&root, &out.join("source")) {
            Ok(built) => site = built,
            Err(error) => {
                println!("cargo::error=cannot build the console: {error}");
                println!(
                    "cargo::error=it needs Node.js 26 or later and npm; to install without the console, set {SKIP_CONSOLE_ENV}=1"
                );
                return Ok(());
            }
        }
    }
    let mut files = Vec::new();
    if site.join("index.html").exists() {
        walk(&site, &mut files)?;
        files.sort();
    }
    if is_required && files.is_empty() {
        println!(
            "cargo::error=the console is not built, but {REQUIRE_CONSOLE_ENV} is set; run `scripts/web build`, then build again"
        );
    }
    // Embed copies, because the console may be rebuilt while this crate compiles.
    let copies = out.join("console");
    let _ = fs::remove_dir_all(&copies);
    let mut table = String::new();
    for file in &files {
        let path = file.strip_prefix(&site).map_err(io::Error::other)?;
        let copy = copies.join(path);
        fs::create_dir_all(copy.parent().unwrap_or(&copies))?;
        fs::copy(file, &copy)?;
        writeln!(table, "    ({path:?}, include_bytes!({copy:?})),").map_err(io::Error::other)?;
    }
    write_source(&out, None, &table)
}

/// Writes the definitions that `src/console.rs` includes.
fn write_source(out: &Path, directory: Option<&Path>, table: &str) -> io::Result<()> {
    let source = format!(
        "const DIRECTORY: Option<&str> = {directory:?};\nstatic EMBEDDED: &[(&str, &[u8])] = &[\n{table}];\n"
    );
    fs::write(out.join("console_files.rs"), source)
}

/// Returns whether an environment variable has a value, and reruns this script when the variable changes.
fn is_set(variable: &str) -> bool {
    println!("cargo:rerun-if-env-changed={variable}");
    env::var_os(variable).is_some_and(|value| !value.is_empty())
}

/// Builds the console as `scripts/web build` does, and returns the site's directory. It works in `copy`, because a build script
/// must not change its sources.
fn build_console(root: &Path, copy: &Path) -> io::Result<PathBuf> {
    let _ = fs::remove_dir_all(copy);
    let mut sources = vec![root.join(OPENAPI_DOCUMENT)];
    walk(&root.join("web"), &mut sources)?;
    for source in sources {
        let target = copy.join(source.strip_prefix(root).map_err(io::Error::other)?);
        fs::create_dir_all(target.parent().unwrap_or(copy))?;
        fs::copy(source, target)?;
    }
    // Tailwind skips the sources that git ignores. Marking a repository root keeps the ignore files of parent directories out.
    fs::create_dir(copy.join(".git"))?;
    let web = copy.join("web");
    npm(
        &web,
        &[
            "install",
            "--include=dev",
            "--no-save",
            "--no-audit",
            "--no-fund",
        ],
    )?;
    npm(&web, &["run", "types"])?;
    npm(&web, &["run", "build"])?;
    fs::remove_dir_all(web.join("node_modules"))?;
    Ok(web.join("dist/site"))
}

fn npm(dir: &Path, args: &[&str]) -> io::Result<()> {
    let output = Command::new("npm").args(args).current_dir(dir).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run npm: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    // Cargo hides the other output of a script that reports its own errors.
    for line in [output.stdout, output.stderr]
        .iter()
        .flat_map(|bytes| bytes.split(|byte| *byte == b'\n'))
        .filter(|line| !line.is_empty())
    {
        println!("cargo::error={}", String::from_utf8_lossy(line));
    }
    Err(io::Error::other(format!(
        "`npm {}` failed ({})",
        args.join(" "),
        output.status
    )))
}

fn walk(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            walk(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}
