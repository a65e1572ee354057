//! Embeds the built console (`web/dist/site`) as a table of files. If the console is not built, the binary serves a
//! page with build instructions instead, so Rust builds do not need Node. Release builds set [`REQUIRE_CONSOLE_ENV`].

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// File extension of the assets that the console build has precompressed.
const BROTLI_EXTENSION: &str = "br";
/// If this variable is set, a missing console fails the build. `scripts/dev` leaves it unset: it builds the console
/// first, and setting it would force a rebuild of a binary that was built for tests.
const REQUIRE_CONSOLE_ENV: &str = "OPTIMUS_REQUIRE_CONSOLE";

fn main() -> io::Result<()> {
    let dist = PathBuf::from(env::var("CARGO_MANIFEST_DIR").map_err(io::Error::other)?).join("../../web/dist");
    println!("cargo:rerun-if-changed={}", dist.display());
    let site = dist.join("site");
    let mut files = Vec::new();
    if site.join("index.html").exists() {
        walk(&site, &mut files)?;
        files.sort();
    }
    println!("cargo:rerun-if-env-changed={REQUIRE_CONSOLE_ENV}");
    if files.is_empty() && env::var_os(REQUIRE_CONSOLE_ENV).is_some_and(|value| !value.is_empty()) {
        println!("cargo::error=the console is not built, but {REQUIRE_CONSOLE_ENV} is set; run `scripts/web build`, then build again");
    }
    // Embed copies, because the console may be rebuilt while this crate compiles.
    let out = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?);
    let copies = out.join("console");
    let _ = fs::remove_dir_all(&copies);
    let mut table = String::from("pub(super) static FILES: &[File] = &[\n");
    for file in &files {
        let path = file.strip_prefix(&site).map_err(io::Error::other)?;
        let copy = copies.join(path);
        fs::create_dir_all(copy.parent().unwrap_or(&copies))?;
        fs::copy(file, &copy)?;
        let with_extension = |file: &Path| PathBuf::from(format!("{}.{BROTLI_EXTENSION}", file.display()));
        let compressed = match with_extension(file).exists() {
            true => {
                fs::copy(with_extension(file), with_extension(&copy))?;
                format!("Some(include_bytes!({:?}))", with_extension(&copy))
            }
            false => "None".to_owned(),
        };
        let path = path.display().to_string();
        let line = writeln!(table, "    File {{ path: {path:?}, bytes: include_bytes!({copy:?}), brotli: {compressed} }},");
        line.map_err(io::Error::other)?;
    }
    table.push_str("];\n");
    fs::write(out.join("console_files.rs"), table)
}

fn walk(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            walk(&path, files)?;
        } else if path.extension().is_none_or(|extension| extension != BROTLI_EXTENSION) {
            files.push(path);
        }
    }
    Ok(())
}
