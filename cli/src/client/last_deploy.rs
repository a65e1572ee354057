//! Chooses the files of a deploy. Without a flag or a file argument, an environment keeps the Compose files that it has.

use std::path::{Path, PathBuf};

use optimus_api_types::v1::ComposeStack;
use optimus_common::Name;
use optimus_common::spec::DEFAULT_ENVIRONMENT;
use optimus_import::compose::is_compose_file;

use super::{Session, existing_stack};
use crate::project::{
    ComposeArgs, FILE_NAME, ProjectFile, directory_identity, project_name_from_dir,
};
use crate::ui::change_report;
use crate::ui::error::{Exit, Failure, escape_control};

/// Maximum number of entries of each directory that are searched for a Compose file.
const ENTRIES_MAX: usize = 500;

/// A stack that was deployed from the directory of this deploy, or from one inside it.
struct Candidate {
    stack: ComposeStack,
    /// The directory of its first Compose file.
    dir: PathBuf,
}

/// Reads the project at `path`, with the Compose files of the environment's last deploy unless the user chose others.
///
/// # Errors
/// Exit code 2 if a file cannot be read, which includes a file of the last deploy.
pub async fn read_project(
    cluster: Option<&Session>,
    path: &Path,
    flags: &ComposeArgs,
) -> Result<ProjectFile, Failure> {
    let ordinary = ProjectFile::read_as(path, flags);
    let chosen = flags.with_shell_defaults(path);
    let is_bare = path.is_dir() && !chosen.compose && chosen.files.is_empty();
    let dir = match &ordinary {
        _ if is_bare => path.canonicalize().ok(),
        Ok(file) => file.compose_source().map(|_| file.base_dir.clone()),
        Err(_) => None,
    };
    let (Some(session), Some(dir)) = (cluster.filter(|_| !flags.no_compose), dir) else {
        return ordinary;
    };
    let has_project_file = dir.join(FILE_NAME).exists();
    if is_bare && has_project_file && !has_compose_file(&dir, 2) {
        return ordinary;
    }
    let mut candidates = match candidates(session, &dir).await {
        Ok(found) => found,
        Err(failure) => return ordinary.and(Err(failure)),
    };
    candidates
        .retain(|found| !is_bare || !has_project_file || found.stack.source.ignores_project_file);
    if candidates.is_empty() {
        return ordinary;
    }
    let scope = &session.scope;
    let declared = |file: &ProjectFile| {
        file.parse_declared(scope.environment.as_ref(), scope.project.as_ref())
            .ok()
            .map(|parsed| parsed.spec)
    };
    let spec = ordinary.as_ref().ok().and_then(declared);
    let project = (spec.as_ref().map(|spec| spec.project.clone()))
        .or(scope.project.clone())
        .or_else(|| project_name_from_dir(&dir));
    let environment = scope
        .environment
        .as_ref()
        .or(spec.as_ref().map(|spec| &spec.environment))
        .map_or(DEFAULT_ENVIRONMENT, Name::as_str);
    candidates.retain(|found| found.stack.environment.as_str() == environment);

    if let Some(own) = candidates
        .iter()
        .find(|found| Some(&found.stack.project) == project.as_ref())
    {
        if is_bare {
            return repeat(own, &chosen).inspect(|_| announce(session, own, &chosen));
        }
        let dropped = &own.stack.source.env_files;
        if chosen.env_files.is_empty() && !dropped.is_empty() {
            let text = format!(
                "the last deploy read {}, and this one does not; to keep that, add --env-file",
                dropped.join(", ")
            );
            change_report::warn(&session.terminal, &escape_control(&text));
        }
        return ordinary;
    }
    // The Compose files may name another project than the directory does. A deployed project of the directory goes first.
    candidates.retain(|found| found.dir == dir || ordinary.is_err());
    let [other] = candidates.as_slice() else {
        return ordinary;
    };
    if !is_bare || has_project_file || scope.project.is_some() {
        return ordinary;
    }
    if let Some(spec) = &spec
        && existing_stack::read(session, spec)
            .await?
            .is_some_and(|stack| !stack.workloads.is_empty())
    {
        return ordinary;
    }
    let repeated = repeat(other, &chosen)?;
    if declared(&repeated).is_some_and(|spec| spec.project != other.stack.project) {
        return ordinary;
    }
    announce(session, other, &chosen);
    Ok(repeated)
}

fn has_compose_file(dir: &Path, depth: usize) -> bool {
    let entries = dir
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .take(ENTRIES_MAX);
    entries.map(|entry| entry.path()).any(|path| {
        is_compose_file(&path) || (depth > 0 && path.is_dir() && has_compose_file(&path, depth - 1))
    })
}

async fn candidates(session: &Session, dir: &Path) -> Result<Vec<Candidate>, Failure> {
    let identity = directory_identity(dir);
    let query = [("directory", identity.clone())];
    let listed = session
        .client
        .list::<ComposeStack>(
            "/v1/compose-stacks",
            &query,
            "cannot read the files of the last deploy",
        )
        .await;
    let stacks = match listed {
        Ok(page) => page.items,
        Err(failure) if failure.exit == Exit::Denied => Vec::new(),
        Err(failure) => return Err(failure),
    };
    let locate = |stack: ComposeStack| {
        let inner = stack.source.directory.strip_prefix(&identity)?;
        Some(Candidate {
            dir: dir.join(inner),
            stack,
        })
    };
    Ok(stacks.into_iter().filter_map(locate).collect())
}

/// Converts the files of a stack's last deploy. Env files that the user names replace the remembered ones.
fn repeat(found: &Candidate, chosen: &ComposeArgs) -> Result<ProjectFile, Failure> {
    let ComposeStack {
        project,
        environment,
        source,
    } = &found.stack;
    let locate = |name: &String| {
        let path = found.dir.join(name);
        let failure = |cause: &str| {
            Failure::usage(escape_control(&format!(
                "{project}/{environment} was deployed with {name}, which {cause}"
            )))
            .hint(
                "restore the file, or choose others with -f, --env-file, --compose or --no-compose",
            )
        };
        if !path.is_file() {
            return Err(failure("is missing"));
        }
        // Another user's deploy must not make this one read any file of this machine.
        let root = found
            .dir
            .ancestors()
            .find(|dir| dir.join(".git").exists())
            .unwrap_or(&found.dir);
        let parent = path.parent().and_then(|dir| dir.canonicalize().ok());
        match parent.is_some_and(|dir| dir.starts_with(root)) {
            true => Ok(path),
            false => Err(failure("is outside of the project and must be named again")),
        }
    };
    let files: Vec<PathBuf> = source.files.iter().map(locate).collect::<Result<_, _>>()?;
    let flags = ComposeArgs {
        compose: true,
        files: if source.has_default_files {
            Vec::new()
        } else {
            files
        },
        env_files: match chosen.env_files.is_empty() {
            true => source
                .env_files
                .iter()
                .map(locate)
                .collect::<Result<_, _>>()?,
            false => chosen.env_files.clone(),
        },
        ..chosen.clone()
    };
    let here = std::env::current_dir().unwrap_or_default();
    let short = |path: &Path| Path::new(".").join(path.strip_prefix(&here).unwrap_or(path));
    let flags = ComposeArgs {
        files: flags.files.iter().map(|file| short(file)).collect(),
        ..flags
    };
    ProjectFile::read_as(&short(&found.dir), &flags)
}

/// Names the remembered files, unless they are the ones that Compose would choose.
fn announce(session: &Session, found: &Candidate, chosen: &ComposeArgs) {
    let source = &found.stack.source;
    let env_files = source
        .env_files
        .iter()
        .filter(|_| chosen.env_files.is_empty());
    let names: Vec<&str> = source
        .files
        .iter()
        .chain(env_files)
        .map(String::as_str)
        .collect();
    if !source.has_default_files || source.ignores_project_file || names.len() > source.files.len()
    {
        session.terminal.note(&escape_control(&format!(
            "using {}, as the last deploy did",
            names.join(", ")
        )));
    }
}
