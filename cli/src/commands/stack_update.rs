//! `optimus stack update`: deploys the newer images of a stack's tags.

use optimus_api_types::v1::{DeployResponse, HazardName};
use serde_json::json;

use super::stack::{StackArgs, Target, join};
use crate::client::change::Change;
use crate::client::deploy_wait::follow_and_report;
use crate::flags::GlobalArgs;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: StackArgs,
    /// Do not prompt for confirmation. This accepts no hazard
    #[arg(long, short)]
    yes: bool,
    /// Do not back up the data first; the same as `--accept no-backup`
    #[arg(long)]
    no_backup: bool,
}

pub(super) async fn run(
    args: &Args,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let mut target = Target::resolve(&args.target, global, terminal).await?;
    (target.session.accepted).extend(args.no_backup.then_some(HazardName::NoBackup));
    let preview = request(&target, &[("dry_run", "true".to_owned())]).await?;
    if preview.updated_images.is_empty() {
        terminal.note(&format!("{target}: no tag has a newer image"));
        if terminal.json {
            terminal.json_document(&preview)?;
        }
        return Ok(());
    }
    terminal.note(&format!("newer images: {}", join(&preview.updated_images)));
    let response = request(&target, &[]).await?;
    follow_and_report(&target.session, response, args.target.wait.limit(), None).await
}

async fn request(target: &Target, query: &[(&str, String)]) -> Result<DeployResponse, Failure> {
    let (path, headline) = (
        target.path("stack:update"),
        format!("cannot update {target}"),
    );
    let change = Change::post(&path, &headline).query(query);
    Ok(change.send(&target.session, &json!({})).await?.value)
}
