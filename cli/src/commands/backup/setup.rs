//! `optimus backup setup`, and the questions that it shares with `optimus setup --restore`.

use std::io::{self, BufRead as _};
use std::time::{Duration, Instant};

use optimus_api_types::v1::{
    BucketCoverage, BucketCredentials, BucketOverview, BucketPhase, BucketVolume, SetBucketRequest,
    SetBucketResponse,
};
use optimus_common::secret::SecretValue;
use optimus_common::spec::backup::destination::{BackupDestination, Bucket};

use crate::client::Client;
use crate::commands::setup_questions::{SKIP, ask, is_interactive};
use crate::flags::WaitArgs;
use crate::ui::change_report::warn;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;
use crate::ui::password_prompt::prompt_hidden;
use crate::ui::wait::WaitNotice;

pub const BUCKET_PATH: &str = "/v1/backups/bucket";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct SetupArgs {
    /// s3://BUCKET/PREFIX, with `?region=NAME` or `?endpoint=URL` if needed [default: ask in a terminal]
    #[arg(value_name = "BUCKET", value_parser = parse_bucket)]
    pub bucket: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

pub async fn run(client: &Client, args: &SetupArgs, terminal: &Terminal) -> Result<(), Failure> {
    let before = overview(client).await?;
    let current = before.bucket.as_ref().map(|bucket| bucket.to.as_str());
    let to = match &args.bucket {
        None if is_interactive(terminal) => ask_for_bucket(terminal, current)?,
        given => given.clone().or(current.map(str::to_owned)),
    };
    let to = to.ok_or_else(|| {
        Failure::usage("a bucket is required").hint("run `optimus backup setup s3://BUCKET/PREFIX`")
    })?;
    let name = BackupDestination::short(&to);
    let credentials = match current == Some(to.as_str()) && !is_interactive(terminal) {
        true => credentials_from_env(&bucket_of(&to).map_err(Failure::usage)?)?,
        false => Some(read_credentials(&to, terminal)?),
    };
    show_coverage(&before, &name, terminal);
    let unprotected = super::host_paths::unprotected(client).await?;
    super::host_paths::report(terminal, &unprotected);
    if let Some(old) = current.filter(|old| !BackupDestination::is_same_repository(old, &to)) {
        let old = BackupDestination::short(old);
        warn(
            terminal,
            &format!(
                "the backups in {old} will stay there, but the cluster will no longer list them"
            ),
        );
    }
    confirm_if_interactive(terminal, args.yes, "No workload will restart.")?;
    let recovery_key = before
        .needs_recovery_key
        .then(|| read_recovery_key(terminal));
    let request = SetBucketRequest {
        to: to.clone(),
        credentials,
        recovery_key: recovery_key.transpose()?,
    };
    let headline = format!("cannot back up to {name}");
    let response = client
        .put::<SetBucketResponse>(BUCKET_PATH, &request, &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    } else if let Some(key) = &response.recovery_key {
        terminal.line(key.reveal())?;
    }
    if response.recovery_key.is_some() {
        terminal.note("Store this recovery key and the bucket's credentials outside the cluster. The key will not be shown again.");
    } else if !before.has_recovery_key {
        return Err(Failure::new(
            Exit::Failed,
            "the response with the new recovery key was lost",
        )
        .hint("replace the key with `optimus backup keys create`"));
    } else if !terminal.json {
        // The shell empties the saved key if this command is repeated with `> FILE`.
        terminal.note("The recovery key is unchanged, and is not printed again. Check your copy with `optimus backup verify-recovery-key`; if it is lost or empty, run `optimus backup keys create`.");
    }
    for warning in &response.warnings {
        warn(terminal, warning);
    }
    let Some(limit) = args.wait.limit() else {
        return Ok(());
    };
    let after = wait_for_first_backups(client, limit, &headline).await?;
    for volume in after
        .volumes
        .iter()
        .filter(|volume| is_covered(volume) && volume.backup.is_none())
    {
        warn(
            terminal,
            &format!(
                "volume {} is not in the bucket until its next backup",
                volume.address()
            ),
        );
    }
    let paths = (unprotected.iter()).flat_map(|backups| &backups.unprotected_paths);
    let exception = match Vec::from_iter(paths.map(|path| escape_control(path))).join(", ") {
        none if none.is_empty() => none,
        paths => format!(", except for {paths}"),
    };
    terminal.note(&format!("The cluster is backed up{exception}. To restore it on a new host, run:\n  optimus setup --restore '{to}'"));
    Ok(())
}

pub async fn overview(client: &Client) -> Result<BucketOverview, Failure> {
    let response = client.get(BUCKET_PATH, &[], "cannot read the cluster's bucket");
    Ok(response.await?.value)
}

pub fn parse_bucket(text: &str) -> Result<String, String> {
    bucket_of(text).map(|_| text.to_owned())
}

fn bucket_of(text: &str) -> Result<Bucket, String> {
    match text
        .starts_with("s3://")
        .then(|| BackupDestination::parse(text))
        .transpose()?
    {
        Some(BackupDestination::S3(bucket)) => Ok(bucket),
        _ => Err("expected s3://BUCKET/PREFIX".to_owned()),
    }
}

/// Returns `None` if the user skips the question.
pub fn ask_for_bucket(
    terminal: &Terminal,
    current: Option<&str>,
) -> Result<Option<String>, Failure> {
    terminal.note("  s3://BUCKET/PREFIX?region=eu-central-1     on Amazon S3");
    terminal.note("  s3://BUCKET/PREFIX?endpoint=https://HOST   at another provider");
    ask(terminal, "Bucket", current.unwrap_or(SKIP), parse_bucket)
}

/// Reads a bucket's credentials from the variables that have the names of its secrets.
pub fn credentials_from_env(bucket: &Bucket) -> Result<Option<BucketCredentials>, Failure> {
    let read = |name: &String| SecretValue::new(std::env::var(name).ok()?).ok();
    let [id, secret, token] = bucket.secret_names();
    match (read(&id), read(&secret)) {
        (Some(access_key_id), Some(secret_access_key)) => Ok(Some(BucketCredentials {
            access_key_id,
            secret_access_key,
            session_token: read(&token),
        })),
        (None, None) => Ok(None),
        _ => Err(Failure::usage(format!("set both {id} and {secret}"))),
    }
}

/// Reads a bucket's credentials from the environment, or else from prompts.
pub fn read_credentials(to: &str, terminal: &Terminal) -> Result<BucketCredentials, Failure> {
    let bucket = bucket_of(to).map_err(Failure::usage)?;
    if let Some(credentials) = credentials_from_env(&bucket)? {
        return Ok(credentials);
    }
    if !is_interactive(terminal) {
        let [id, secret, _] = bucket.secret_names();
        return Err(
            Failure::usage(format!("no credentials for bucket {}", bucket.name))
                .hint(format!("export {id} and {secret}")),
        );
    }
    Ok(BucketCredentials {
        access_key_id: secret("access key ID", prompt_hidden("Access key ID: ", terminal)?)?,
        secret_access_key: secret(
            "secret access key",
            prompt_hidden("Secret access key: ", terminal)?,
        )?,
        session_token: None,
    })
}

/// Reads a recovery key from a prompt or from standard input.
pub fn read_recovery_key(terminal: &Terminal) -> Result<SecretValue, Failure> {
    let mut typed = String::new();
    if terminal.stdin_tty {
        typed = prompt_hidden("Recovery key: ", terminal)?;
    } else {
        io::stdin().lock().read_line(&mut typed)?;
    }
    secret("recovery key", typed).map_err(|failure| {
        failure.hint("enter the cluster's recovery key at the prompt, or pass it on standard input")
    })
}

fn secret(what: &str, typed: String) -> Result<SecretValue, Failure> {
    let value = Some(typed.trim()).filter(|text| !text.is_empty());
    (value.and_then(|text| SecretValue::new(text.to_owned()).ok()))
        .ok_or_else(|| Failure::usage(format!("the {what} is required")))
}

fn is_covered(volume: &BucketVolume) -> bool {
    matches!(
        volume.coverage,
        BucketCoverage::Copied | BucketCoverage::Hourly
    )
}

fn show_coverage(overview: &BucketOverview, name: &str, terminal: &Terminal) {
    terminal.note(&format!("This will back up to {name}:"));
    let mut rows = vec![(
        "the cluster".to_owned(),
        "users, secrets, domains, settings and code, after each change",
    )];
    rows.extend(overview.volumes.iter().map(|volume| {
        let effect = match volume.coverage {
            BucketCoverage::Copied => "a copy of each backup, and of its WAL if it has one",
            BucketCoverage::Hourly => "every hour",
            BucketCoverage::OwnDestination => {
                "not included: it has its own destination off the host"
            }
            BucketCoverage::Dump => "only the output of `backup.dump`",
            BucketCoverage::Exempt => "not included: a preview, or excluded in the project file",
            BucketCoverage::Unused => "not included: no workload uses it",
        };
        (volume.address(), effect)
    }));
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    for (name, effect) in rows {
        terminal.note(&format!("  {name:<width$}  {effect}"));
    }
}

/// Waits until the bucket has the state, and each volume whose first backup does not wait for a schedule.
async fn wait_for_first_backups(
    client: &Client,
    limit: Duration,
    headline: &str,
) -> Result<BucketOverview, Failure> {
    let started = Instant::now();
    let mut notice = WaitNotice::start();
    loop {
        let now = overview(client).await?;
        let Some(bucket) = now
            .bucket
            .as_ref()
            .filter(|bucket| bucket.phase == BucketPhase::Active)
        else {
            return Err(Failure::new(Exit::Conflict, headline)
                .because("the credentials are stored, but the cluster does not own the bucket")
                .hint("`optimus status` shows the next step"));
        };
        let pending = || {
            now.volumes
                .iter()
                .filter(|volume| volume.pending && !volume.lost)
        };
        let failed = pending()
            .find_map(|volume| Some(format!("{}: {}", volume.address(), volume.error.as_ref()?)));
        if let Some(error) = bucket.error.clone().or(failed) {
            return Err(Failure::new(Exit::Failed, headline)
                .because(escape_control(&error))
                .hint("the bucket stays set; fix the cause, then run this command again"));
        }
        let newest_backup = now
            .volumes
            .iter()
            .filter_map(|volume| Some(volume.backup.as_ref()?.at))
            .max();
        let waiting_for = match pending().next() {
            Some(volume) => format!("the first backup of {}", volume.address()),
            // The state has the passwords of the repositories, which the first backups create.
            None if bucket.saved_at.is_none() || bucket.saved_at < newest_backup => {
                "the upload of the cluster's state".to_owned()
            }
            None => return Ok(now),
        };
        if started.elapsed() >= limit {
            return Err(Failure::new(
                Exit::TimedOut,
                format!("timed out waiting for {waiting_for}"),
            )
            .hint("the backups continue; `optimus backup` shows them"));
        }
        notice.report(&format!("waiting for {waiting_for}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
