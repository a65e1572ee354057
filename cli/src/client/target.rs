//! Resolves a name such as `web`, `staging/web`, `shop/staging/web` or `web-0` to a workload or replica.
//!
//! The server is queried for workloads with that name. The local project file and the context choose among several
//! matches. A name that remains ambiguous is rejected with the list of candidates. A match outside the default
//! project or environment may be rejected too, because a name must not change its meaning when a workload is removed.

use optimus_api_types::v1::Page;
use optimus_common::reason::code;
use optimus_common::{Name, WorkloadKey};

use super::Client;
use crate::project::{self, Scope};
use crate::ui::error::{Exit, Failure, closest_match};

/// Maximum number of candidates listed in an error.
const CANDIDATES_MAX: usize = 10;

/// A parsed workload or replica name with its optional scope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetName {
    pub scope: Scope,
    /// Name of the workload or replica.
    pub name: Name,
}

/// The workload, and optionally the replica, that a name resolved to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedTarget {
    pub key: WorkloadKey,
    /// Set if a replica such as `web-0` was named.
    pub replica: Option<Name>,
}

impl TargetName {
    /// Parses `name`, `env/name` or `project/env/name`.
    ///
    /// # Errors
    /// Exit code 2 if a part is not a valid name, or there are more than three parts.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let parts: Vec<&str> = text.split('/').collect();
        let name = |part: &str| {
            Name::new(part).map_err(|error| {
                Failure::usage(format!("`{text}` is not a valid workload or replica name"))
                    .because(error.to_string())
                    .hint("use `web`, `env/web`, `project/env/web`, or `web-0` for a replica")
            })
        };
        let (project, environment, last) = match parts.as_slice() {
            [last] => (None, None, last),
            [environment, last] => (None, Some(name(environment)?), last),
            [project, environment, last] => (Some(name(project)?), Some(name(environment)?), last),
            _ => {
                return Err(Failure::usage(format!(
                    "`{text}` is not a valid workload or replica name"
                ))
                .because("it has more than three parts")
                .hint("use `web`, `env/web`, `project/env/web`, or `web-0` for a replica"));
            }
        };
        Ok(TargetName {
            scope: Scope {
                project,
                environment,
            },
            name: name(last)?,
        })
    }

    /// Returns `web` if the name could be its replica `web-0`, or one of its commands, `web-release` and `web-run`.
    pub fn workload_of_replica(&self) -> Option<Name> {
        let (workload, index) = self.name.as_str().rsplit_once('-')?;
        if matches!(index, "release" | "run") {
            return Name::new(workload).ok();
        }
        let canonical = index == "0" || !index.starts_with('0');
        index.parse::<u32>().ok().filter(|_| canonical)?;
        Name::new(workload).ok()
    }
}

/// The result of matching a name against the existing workloads.
#[derive(Debug, PartialEq, Eq)]
enum Resolution {
    One(ResolvedTarget),
    Several(Vec<WorkloadKey>),
    None,
}

/// Matches a name against `keys`. `defaults` is used only to choose among several matches.
fn choose(
    target: &TargetName,
    scope: &Scope,
    defaults: &Scope,
    keys: &[WorkloadKey],
) -> Resolution {
    let named = |name: &Name| -> Vec<&WorkloadKey> {
        keys.iter()
            .filter(|key| key.workload == *name && scope.contains(key))
            .collect()
    };
    // A workload can itself be named `web-0`, so an exact match takes precedence.
    let mut matches = named(&target.name);
    let mut replica_name = None;
    if matches.is_empty()
        && let Some(workload) = target.workload_of_replica()
    {
        matches = named(&workload);
        replica_name = Some(target.name.clone());
    }
    for narrower in [
        defaults.clone(),
        Scope {
            environment: None,
            ..defaults.clone()
        },
    ] {
        let narrowed: Vec<&WorkloadKey> = matches
            .iter()
            .copied()
            .filter(|key| narrower.contains(key))
            .collect();
        if matches.len() > 1 && !narrowed.is_empty() {
            matches = narrowed;
        }
    }
    match matches.as_slice() {
        [] => Resolution::None,
        [key] => Resolution::One(ResolvedTarget {
            key: (*key).clone(),
            replica: replica_name,
        }),
        several => Resolution::Several(several.iter().map(|key| (*key).clone()).collect()),
    }
}

/// Returns whether an environment has the name of a pull request's preview.
fn is_preview(environment: &Name) -> bool {
    let number = environment.as_str().strip_prefix("pr-");
    number.is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Resolves `text` to a workload or replica. `scope` comes from `--project` and `--env`.
///
/// # Errors
/// Exit code 3 if there is no such workload, or 2 if the name is ambiguous.
pub async fn resolve(
    client: &Client,
    text: &str,
    scope: &Scope,
    defaults: &Scope,
) -> Result<ResolvedTarget, Failure> {
    resolve_for(Purpose::Change, client, text, scope, defaults).await
}

/// Like [`resolve`], for a command that only reads. It ignores a directory's project that the cluster does not have,
/// because the directory may have been deployed with `--project`.
pub async fn resolve_to_read(
    client: &Client,
    text: &str,
    scope: &Scope,
    defaults: &Scope,
) -> Result<ResolvedTarget, Failure> {
    resolve_for(Purpose::Read, client, text, scope, defaults).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Read,
    Change,
    /// The command deletes or replaces data, so it never leaves a default that is in use.
    Destroy,
}

pub async fn resolve_for(
    purpose: Purpose,
    client: &Client,
    text: &str,
    scope: &Scope,
    defaults: &Scope,
) -> Result<ResolvedTarget, Failure> {
    let target = TargetName::parse(text)?;
    let scope = target.scope.or(scope);
    let headline = format!("cannot find `{text}`");
    let names = [Some(target.name.clone()), target.workload_of_replica()];
    let named: Vec<String> = names
        .iter()
        .flatten()
        .map(|name| format!("workload = \"{name}\""))
        .collect();
    let keys = list_keys(client, &scope, Some(named.join(" OR ")), &headline).await?;
    let resolution = match choose(&target, &scope, defaults, &keys) {
        Resolution::Several(_) if defaults.project.is_none() => choose(
            &target,
            &scope,
            &defaults.or(&project::detected_dir_scope()),
            &keys,
        ),
        resolution => resolution,
    };
    let resolution = match resolution {
        Resolution::Several(keys) if purpose == Purpose::Read => {
            let lasting: Vec<WorkloadKey> = keys
                .iter()
                .filter(|key| !is_preview(&key.environment))
                .cloned()
                .collect();
            match choose(&target, &scope, defaults, &lasting) {
                one @ Resolution::One(_) => one,
                _ => Resolution::Several(keys),
            }
        }
        resolution => resolution,
    };
    match resolution {
        Resolution::One(found) => {
            Box::pin(refuse_other_scope(
                purpose, client, &found.key, &scope, defaults, &headline,
            ))
            .await?;
            Ok(found)
        }
        Resolution::Several(keys) => Err(ambiguous(text, &keys)),
        Resolution::None => {
            let all = list_keys(client, &scope, None, &headline).await?;
            let failure = Failure::new(Exit::NotFound, headline)
                .because("no workload or replica has that name")
                .with_code(&code::NOT_FOUND);
            let suggestion = closest_match(
                target.name.as_str(),
                all.iter().map(|key| key.workload.as_str()),
            );
            Err(match suggestion {
                Some(suggestion) => failure.hint(format!(
                    "did you mean `{suggestion}`? `optimus status` lists all workloads"
                )),
                None => failure.hint("`optimus status` lists all workloads"),
            })
        }
    }
}

/// Refuses a workload outside the default project or environment, unless `named` selects that part of its name.
pub async fn refuse_other_scope(
    purpose: Purpose,
    client: &Client,
    found: &WorkloadKey,
    named: &Scope,
    defaults: &Scope,
    headline: &str,
) -> Result<(), Failure> {
    if named.project.is_none() && defaults.project.as_ref() != Some(&found.project) {
        refuse_other_project(purpose, client, found, defaults, headline).await?;
    }
    if named.environment.is_none() {
        refuse_other_environment(purpose, client, found, defaults, headline).await?;
    }
    Ok(())
}

async fn refuse_other_environment(
    purpose: Purpose,
    client: &Client,
    found: &WorkloadKey,
    defaults: &Scope,
    headline: &str,
) -> Result<(), Failure> {
    let defaults = if *defaults == Scope::default() {
        project::detected_dir_scope()
    } else {
        defaults.clone()
    };
    let applies = defaults.project.is_none_or(|name| name == found.project);
    let Some(local) = defaults
        .environment
        .filter(|name| applies && *name != found.environment)
    else {
        return Ok(());
    };
    let mut query = vec![
        ("project", found.project.to_string()),
        ("environment", local.to_string()),
    ];
    let is_binding = if purpose == Purpose::Destroy {
        let row = fetch_project(client, &found.project, headline)
            .await?
            .unwrap_or_default();
        let mut environments = row["environments"].as_array().into_iter().flatten();
        // An environment can disappear with its last workload, so its events count too.
        environments.any(|name| *name == local.as_str())
            || has_events(client, query, headline).await?
    } else {
        // Scripts rely on unique names, so only a name that has changed its meaning is refused.
        let removed = format!("{}/{local}/{}", found.project, found.workload);
        query.push(("filter", format!("subject = \"{removed}\"")));
        has_events(client, query, headline).await?
    };
    if !is_binding {
        return Ok(());
    }
    Err(Failure::usage(headline)
        .because(format!("the default environment, {local}, has no such workload"))
        .hint(format!("to use {found}, pass --env {}; for the logs or backups of a removed workload, name it as {}/{local}/{}", found.environment, found.project, found.workload)))
}

/// Returns whether the user can see a retained event that matches `query`.
async fn has_events(
    client: &Client,
    mut query: Vec<(&str, String)>,
    headline: &str,
) -> Result<bool, Failure> {
    query.push(("page_size", "1".to_owned()));
    match client
        .get::<Page<serde_json::Value>>("/v1/events", &query, headline)
        .await
    {
        Ok(page) => Ok(!page.value.items.is_empty()),
        Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => Ok(false),
        Err(failure) => Err(failure),
    }
}

async fn refuse_other_project(
    purpose: Purpose,
    client: &Client,
    found: &WorkloadKey,
    defaults: &Scope,
    headline: &str,
) -> Result<(), Failure> {
    let declared = project::current_dir_scope()
        .project
        .or_else(|| project::compose_dir_scope()?.project)
        .or_else(|| {
            defaults
                .project
                .clone()
                .filter(|_| purpose == Purpose::Destroy)
        });
    let detected = project::detected_dir_scope().project;
    if [declared.as_ref(), detected.as_ref()].contains(&Some(&found.project)) {
        return Ok(());
    }
    let is_binding = declared.is_some() && purpose != Purpose::Read;
    let Some(local) = declared.or(detected) else {
        return Ok(());
    };
    // Any directory with source code is detected as a project, so that alone says too little.
    if !is_binding && fetch_project(client, &local, headline).await?.is_none() {
        return Ok(());
    }
    // After `NotFound`, a caller would look for the name in the log history of all projects.
    Err(Failure::usage(headline)
        .because(format!("the default project, {local}, has no such workload"))
        .hint(format!("to use {found}, pass --project {}; for the logs or backups of a removed workload, pass --project {local}", found.project)))
}

/// Returns a project that the user can see, which may have no workloads.
async fn fetch_project(
    client: &Client,
    name: &Name,
    headline: &str,
) -> Result<Option<serde_json::Value>, Failure> {
    match client
        .list::<serde_json::Value>("/v1/projects", &[], headline)
        .await
    {
        Ok(page) => Ok(page
            .items
            .into_iter()
            .find(|row| row["name"] == name.as_str())),
        Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Lists the keys of the workloads in `scope` that match `filter`.
async fn list_keys(
    client: &Client,
    scope: &Scope,
    filter: Option<String>,
    headline: &str,
) -> Result<Vec<WorkloadKey>, Failure> {
    let mut query = scope.query();
    query.push(("fields", "project,environment,workload".to_owned()));
    query.extend(filter.map(|filter| ("filter", filter)));
    Ok(client.list("/v1/workloads", &query, headline).await?.items)
}

/// Builds the error for a name that matches several workloads.
pub fn ambiguous(text: &str, keys: &[WorkloadKey]) -> Failure {
    let mut failure = Failure::usage(format!(
        "`{text}` is ambiguous: it matches {} workloads",
        keys.len()
    ));
    failure.detail = keys
        .iter()
        .take(CANDIDATES_MAX)
        .map(ToString::to_string)
        .collect();
    if keys.len() > CANDIDATES_MAX {
        failure
            .detail
            .push(format!("and {} more", keys.len() - CANDIDATES_MAX));
    }
    failure.hint("use the full name, or pass --project and --env")
}

/// The API path of a workload.
pub fn path(key: &WorkloadKey) -> String {
    format!(
        "/v1/projects/{}/envs/{}/workloads/{}",
        key.project, key.environment, key.workload
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn keys(texts: &[&str]) -> Vec<WorkloadKey> {
        texts
            .iter()
            .map(|text| {
                let target = TargetName::parse(text).unwrap();
                let Scope {
                    project,
                    environment,
                } = target.scope;
                WorkloadKey {
                    project: project.unwrap(),
                    environment: environment.unwrap(),
                    workload: target.name,
                }
            })
            .collect()
    }

    fn scope(project: Option<&str>, environment: Option<&str>) -> Scope {
        let name = |text: &str| Name::new(text).unwrap();
        Scope {
            project: project.map(name),
            environment: environment.map(name),
        }
    }

    /// Resolves `text` and describes the result in one line.
    fn describe(text: &str, defaults: &Scope, all: &[&str]) -> String {
        let target = TargetName::parse(text).unwrap();
        match choose(&target, &target.scope, defaults, &keys(all)) {
            Resolution::One(ResolvedTarget { key, replica: None }) => key.to_string(),
            Resolution::One(ResolvedTarget {
                key,
                replica: Some(replica),
            }) => format!("{key} replica {replica}"),
            Resolution::Several(keys) => format!("several: {keys:?}"),
            Resolution::None => "none".into(),
        }
    }

    #[test]
    fn short_names_resolve_to_the_only_match() {
        let all = ["shop/dev/web", "shop/prod/api", "blog/dev/api"];
        let no_defaults = Scope::default();
        assert_eq!(describe("web", &no_defaults, &all), "shop/dev/web");
        assert_eq!(
            describe("web-0", &no_defaults, &all),
            "shop/dev/web replica web-0"
        );
        assert_eq!(describe("prod/api", &no_defaults, &all), "shop/prod/api");
        assert_eq!(
            describe("blog/dev/api-12", &no_defaults, &all),
            "blog/dev/api replica api-12"
        );
        assert_eq!(
            describe("api", &no_defaults, &all),
            "several: [shop/prod/api, blog/dev/api]"
        );
        assert_eq!(describe("wbe", &no_defaults, &all), "none");
        assert_eq!(describe("web-00", &no_defaults, &all), "none");
        assert_eq!(describe("shop/prod/web", &no_defaults, &all), "none");
    }

    #[test]
    fn defaults_break_ties_but_never_hide_a_single_match() {
        let all = ["shop/dev/web", "shop/prod/web", "blog/dev/api"];
        assert_eq!(
            describe("web", &scope(Some("shop"), Some("prod")), &all),
            "shop/prod/web"
        );
        assert_eq!(
            describe("web", &scope(Some("blog"), Some("prod")), &all),
            "several: [shop/dev/web, shop/prod/web]"
        );
        assert_eq!(
            describe("api", &scope(Some("shop"), Some("prod")), &all),
            "blog/dev/api"
        );
        assert_eq!(
            describe("web", &scope(Some("shop"), Some("qa")), &all),
            "several: [shop/dev/web, shop/prod/web]"
        );
        let two = ["shop/dev/web", "blog/dev/web"];
        assert_eq!(
            describe("web", &scope(Some("blog"), Some("prod")), &two),
            "blog/dev/web"
        );
    }

    #[test]
    fn scopes_intersect() {
        let shop = scope(Some("shop"), None);
        let prod = scope(None, Some("prod"));
        assert_eq!(
            shop.intersect(&prod),
            Some(scope(Some("shop"), Some("prod")))
        );
        assert_eq!(shop.intersect(&scope(Some("blog"), Some("prod"))), None);
        assert_eq!(Scope::default().intersect(&shop), Some(shop));
    }

    #[test]
    fn workload_can_be_named_like_a_replica() {
        assert_eq!(
            describe(
                "web-0",
                &Scope::default(),
                &["shop/dev/web", "shop/dev/web-0"]
            ),
            "shop/dev/web-0"
        );
    }

    #[test]
    fn invalid_names_are_usage_errors() {
        for bad in ["", "/web", "a/b/c/d", "Web", "a//b", "web/"] {
            assert_eq!(
                TargetName::parse(bad).unwrap_err().exit,
                Exit::Usage,
                "{bad}"
            );
        }
    }
}
