//! Fetches the template sources for which an administrator has requested it, one at a time.

use std::time::Duration;

use optimus_api_types::pipelines::GitHostKind;
use optimus_control_plane::artifacts::catalog;
use optimus_control_plane::git::{Git, GitError, Remote, RemoteUrl};
use optimus_control_plane::leader::driver::{LeaderTask, NextPass, Wake};
use optimus_control_plane::store::Store;
use optimus_core::state::{Command, TemplateCatalog, TemplateSource, TemplateSourceChange};

use crate::deps::PipelineDeps;

/// Coolify's templates are a small part of a large repository, so only this directory is unpacked if it exists.
const COOLIFY_DIRECTORY: &str = "templates/compose";
/// Maximum time to fetch and store one source.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub(crate) struct TemplateSourceTask {
    deps: PipelineDeps,
    git: Git,
}

impl TemplateSourceTask {
    pub fn new(deps: PipelineDeps) -> Self {
        TemplateSourceTask {
            git: Git::new(deps.allow_loopback),
            deps,
        }
    }

    async fn fetch(&self, source: &TemplateSource) -> Result<TemplateCatalog, String> {
        let sources = self
            .deps
            .sources
            .as_ref()
            .ok_or("this server cannot read templates")?;
        let describe = |error: GitError| match error {
            GitError::Denied(_) => {
                "the repository is private or does not exist; a template source must be public"
                    .to_owned()
            }
            error => error.to_string(),
        };
        let remote = Remote::new(
            RemoteUrl::parse(&source.url).map_err(describe)?,
            GitHostKind::Git,
        );
        let branch = match &source.branch {
            Some(branch) => branch.clone(),
            None => {
                let refs = Box::pin(self.git.list_refs(&remote))
                    .await
                    .map_err(describe)?;
                refs.default_branch
                    .ok_or("the repository has no default branch; specify a branch")?
            }
        };
        let revision = format!("refs/heads/{branch}");
        let fetch = self
            .git
            .fetch_first(&remote, &revision, COOLIFY_DIRECTORY, Some(""));
        let checkout = Box::pin(fetch).await.map_err(describe)?;
        let bundle = Box::pin(checkout.pack(&self.git, false))
            .await
            .map_err(describe)?;
        let entries = sources
            .templates(bundle.file, checkout.directory.clone())
            .await
            .map_err(|error| error.detail)?;
        if entries.is_empty() {
            return Err(format!(
                "the repository has no templates; expected {COOLIFY_DIRECTORY}/NAME.yaml, or blueprints/NAME/ with docker-compose.yml and template.toml"
            ));
        }
        Ok(TemplateCatalog {
            digest: catalog::store(&self.deps.artifacts, &entries).await?,
            commit: checkout.commit.id.clone(),
            templates: entries.len() as u32,
            fetched_at: self.deps.store.env.clock.now(),
        })
    }
}

impl LeaderTask for TemplateSourceTask {
    const NAME: &'static str = "template sources";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(200),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let next = store
            .state()
            .template_sources
            .iter()
            .filter_map(|(name, row)| Some((row.requested?, name.clone(), row.clone())))
            .min_by_key(|(requested, ..)| *requested);
        let Some((requested, name, source)) = next else {
            return NextPass::within(Self::PERIOD);
        };
        let result = tokio::select! {
            result = Box::pin(self.fetch(&source)) => result,
            () = store.env.clock.sleep(FETCH_TIMEOUT) => Err("the fetch timed out".to_owned()),
        };
        let change = TemplateSourceChange::Fetched { requested, result };
        if let Err(error) =
            Box::pin(store.propose_as_leader(Command::TemplateSource { name, change })).await
        {
            tracing::warn!(%error, "failed to record the fetch of a template source");
            return NextPass::after(Self::PERIOD);
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {}
}
