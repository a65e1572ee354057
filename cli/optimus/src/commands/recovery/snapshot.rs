//! `optimus cluster snapshot`: exports the cluster state to an encrypted file, or verifies such a file.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use optimus_api_types::v1::SnapshotRequest;
use optimus_cli::client::Session;
use optimus_cli::flags::{GlobalArgs, ScopeArgs};
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::format::local_time;
use optimus_cli::ui::output::{Terminal, pluralize};
use optimus_control_plane::recovery::{export, restore};
use serde::Serialize;

use super::failure_from_error;
use super::keys::{DecryptArgs, EncryptArgs, read_root_key};

pub const EXAMPLES: &str = "Examples:
  optimus cluster snapshot --to state.age --recipient age1...
  optimus cluster snapshot --to state.age --passphrase-file pass.txt
  optimus cluster snapshot verify state.age --identity key.txt \\
    --root-key root.key.age";

const EXPORT_ERROR: &str = "cannot create a snapshot";

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    what: Option<SnapshotCommand>,
    /// Output file; overwritten if it exists
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    #[command(flatten)]
    lock: EncryptArgs,
}

#[derive(Debug, clap::Subcommand)]
enum SnapshotCommand {
    /// Verify a snapshot and summarise its contents
    #[command(
        after_help = "Examples:\n  optimus cluster snapshot verify state.age --identity key.txt \\\n    --root-key root.key.age"
    )]
    Verify {
        /// Snapshot file
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        key: DecryptArgs,
        /// Also check this root key: a server's key file, or a backup from `optimus cluster root-key export`
        #[arg(long, value_name = "FILE")]
        root_key: Option<PathBuf>,
    },
}

pub async fn run(args: Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    match args.what {
        Some(SnapshotCommand::Verify {
            file,
            key,
            root_key,
        }) => verify(&file, &key, root_key.as_deref(), terminal),
        None => take_snapshot(args.to, &args.lock, global, terminal).await,
    }
}

async fn take_snapshot(
    to: Option<PathBuf>,
    encryption: &EncryptArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let to = to.ok_or_else(|| {
        Failure::usage(EXPORT_ERROR)
            .because("no output file was given")
            .hint("add --to FILE")
    })?;
    let (recipients, passphrase) = encryption.recipients_or_passphrase(&terminal)?;
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let mut out = AtomicFile::create(&to)?;
    let request = SnapshotRequest {
        recipients,
        passphrase,
    };
    let mut bytes = 0u64;
    let index = session
        .client
        .download("/v1/cluster/snapshot", &request, EXPORT_ERROR, |chunk| {
            bytes += chunk.len() as u64;
            out.file.write_all(chunk)
        });
    let index = index.await?;
    out.finish(&to)?;
    #[derive(Serialize)]
    struct SnapshotOutput<'a> {
        file: &'a Path,
        index: Option<u64>,
        bytes: u64,
    }
    if terminal.json {
        terminal.json_document(&SnapshotOutput {
            file: &to,
            index,
            bytes,
        })?;
    }
    terminal.note(&format!(
        "wrote {} ({bytes} bytes) at index {}",
        to.display(),
        index.unwrap_or(0)
    ));
    terminal.note("  hint: the snapshot does not contain the root key; back it up with `optimus cluster root-key export`");
    Ok(())
}

/// A temporary file that is renamed to its final name only once it is complete and synced.
struct AtomicFile {
    file: File,
    path: PathBuf,
    done: bool,
}

impl AtomicFile {
    fn create(to: &Path) -> Result<Self, Failure> {
        let mut name = to
            .file_name()
            .ok_or_else(|| {
                Failure::usage(EXPORT_ERROR).because(format!("{} is not a file path", to.display()))
            })?
            .to_owned();
        name.push(format!(".tmp.{}", std::process::id()));
        let path = to.with_file_name(name);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path);
        let file = file.map_err(|error| {
            failure_from_error(EXPORT_ERROR, &error).because(path.display().to_string())
        })?;
        Ok(AtomicFile {
            file,
            path,
            done: false,
        })
    }

    fn finish(mut self, to: &Path) -> Result<(), Failure> {
        let parent = to
            .parent()
            .filter(|p| !p.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let moved = self
            .file
            .sync_all()
            .and_then(|()| fs::rename(&self.path, to))
            .and_then(|()| File::open(parent)?.sync_all());
        moved.map_err(|error| failure_from_error(EXPORT_ERROR, &error))?;
        self.done = true;
        Ok(())
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.done {
            let _ = fs::remove_file(&self.path); // a partial snapshot is useless
        }
    }
}

/// Summary of a verified snapshot; also the `--json` output.
#[derive(Serialize)]
struct SnapshotSummary {
    cluster: String,
    index: u64,
    term: u64,
    taken_at: String,
    version: String,
    workloads: usize,
    nodes: usize,
    /// Number of replicas.
    copies: usize,
    /// Whether the given root key decrypts the snapshot's CA key. `None` if no key was given.
    root_key_fits: Option<bool>,
}

fn verify(
    file: &Path,
    key: &DecryptArgs,
    root: Option<&Path>,
    terminal: Terminal,
) -> Result<(), Failure> {
    let key = key.key(&terminal)?;
    let headline = format!("{} is not a restorable snapshot", file.display());
    let export =
        export::read_file(file, &key).map_err(|error| failure_from_error(&headline, &error))?;
    let key_matches = match root {
        Some(path) => {
            let root = read_root_key(path, Some(&key))?;
            Some(restore::check_root_key(&export.state, &root).is_ok())
        }
        None => None,
    };
    let verified = SnapshotSummary {
        cluster: export.head.cluster.to_string(),
        index: export.head.index,
        term: export.head.term,
        taken_at: export.head.taken_at.to_string(),
        version: export.head.version,
        workloads: export.state.workloads.len(),
        nodes: export.state.nodes.len(),
        copies: export.state.allocs.len(),
        root_key_fits: key_matches,
    };
    if terminal.json {
        terminal.json_document(&verified)?;
    } else {
        let SnapshotSummary {
            cluster,
            index,
            term,
            taken_at: _,
            version,
            workloads,
            nodes,
            copies: replicas,
            root_key_fits,
        } = verified;
        let counts = [
            (workloads, "workload", "workloads"),
            (replicas, "replica", "replicas"),
            (nodes, "node", "nodes"),
        ];
        let root = match root_key_fits {
            Some(true) => "matches",
            Some(false) => "DOES NOT MATCH",
            None => "not given",
        };
        for (name, value) in [
            ("cluster", cluster),
            ("index", format!("{index} (term {term})")),
            ("created", local_time(export.head.taken_at)),
            ("written by", format!("optimus {version}")),
            (
                "contains",
                counts
                    .map(|(n, one, many)| pluralize(n as u64, one, many))
                    .join(", "),
            ),
            ("root key", root.to_owned()),
        ] {
            terminal.line(&format!("{name:<12}{value}"))?;
        }
    }
    match key_matches {
        Some(false) => Err(Failure::new(
            Exit::Failed,
            "the root key cannot decrypt this snapshot's CA key",
        )
        .hint("the key belongs to another cluster; use `root.key` from a server of this cluster")),
        _ => Ok(()),
    }
}
