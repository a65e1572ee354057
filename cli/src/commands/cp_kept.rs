//! `optimus cp --kept`: lists and selects the files that nodes keep of ended replicas.

use optimus_api_types::v1::{KeptFilesList, KeptFilesOnNode, UnsavedPath};
use optimus_common::{Bytes, WorkloadKey};

use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure};
use crate::ui::format::ago;
use crate::ui::output::{now, pluralize};

pub async fn list(session: &Session, name: &str) -> Result<(), Failure> {
    let (key, list) = fetch(session, name).await?;
    let terminal = session.terminal;
    if terminal.json {
        return Ok(terminal.json_document(&list)?);
    }
    let Some(first) = list.items.first() else {
        terminal.note(&format!("no files of {key} are kept"));
        return Ok(());
    };
    let header = [
        "ID", "REPLICA", "RELEASE", "NODE", "ENDED", "FILES", "SIZE", "PATHS",
    ];
    terminal.table(&header, list.items.iter().map(row).collect())?;
    let id = &first.kept.id;
    terminal.note(&format!(
        "copy them with `optimus cp --kept={id} {key}:PATH .`; omit PATH for all files"
    ));
    Ok(())
}

/// Returns the API path of the entry `id`, or else of the newest one with more than caches and logs.
pub async fn select(session: &Session, name: &str, id: Option<&str>) -> Result<String, Failure> {
    let (key, list) = fetch(session, name).await?;
    let mut entries = list.items.iter().map(|item| &item.kept);
    let kept = match id {
        Some(id) => entries.find(|kept| kept.id == id),
        None => entries.min_by_key(|kept| kept.paths.is_empty()),
    };
    let Some(kept) = kept else {
        let with_id = id
            .map(|id| format!(" with the ID {id}"))
            .unwrap_or_default();
        return Err(Failure::new(
            Exit::NotFound,
            format!("no files of {key} are kept{with_id}"),
        )
        .hint(format!("list them with `optimus cp --kept {key}`")));
    };
    let ended = ago(kept.ended_at, now());
    let (id, replica) = (&kept.id, &kept.replica);
    (session.terminal).note(&format!(
        "copying from {id}: {replica}, which ended {ended}"
    ));
    Ok(format!("{}/kept-files/{id}", target::path(&key)))
}

async fn fetch(session: &Session, name: &str) -> Result<(WorkloadKey, KeptFilesList), Failure> {
    let resolved = target::resolve(&session.client, name, &session.scope, &session.defaults).await;
    let (key, replica) = match resolved {
        Ok(found) => (found.key, found.replica),
        // The files outlive a removed workload.
        Err(failure) => (full_key(name).ok_or(failure)?, None),
    };
    let path = format!("{}/kept-files", target::path(&key));
    let headline = format!("cannot list the kept files of {key}");
    let mut list = (session
        .client
        .get::<KeptFilesList>(&path, &[], &headline)
        .await?)
        .value;
    if let Some(replica) = replica.map(|replica| replica.to_string()) {
        list.items.retain(|item| item.kept.replica == replica);
    }
    if list.unchecked_nodes > 0 {
        let nodes = pluralize(list.unchecked_nodes.into(), "node", "nodes");
        (session.terminal).note(&format!(
            "{nodes} could not be checked, and may have further files"
        ));
    }
    Ok((key, list))
}

fn full_key(name: &str) -> Option<WorkloadKey> {
    let [project, environment, workload] = Vec::from_iter(name.split('/'))[..] else {
        return None;
    };
    Some(WorkloadKey {
        project: project.parse().ok()?,
        environment: environment.parse().ok()?,
        workload: workload.parse().ok()?,
    })
}

fn row(KeptFilesOnNode { node, kept }: &KeptFilesOnNode) -> Vec<String> {
    let shown = |found: &UnsavedPath| {
        let slash = if found.is_directory { "/" } else { "" };
        format!(
            "{}{slash}",
            found.path.reveal().replace(char::is_control, "?")
        )
    };
    let paths = match &kept.paths[..] {
        [] => "(caches, logs or temporary files)".to_owned(),
        paths => Vec::from_iter(paths.iter().map(shown)).join(", "),
    };
    let partial = if kept.partial {
        " (some are missing)"
    } else {
        ""
    };
    vec![
        kept.id.clone(),
        kept.replica.clone(),
        kept.release.to_string(),
        node.clone(),
        ago(kept.ended_at, now()),
        format!("{}{partial}", kept.files),
        Bytes(kept.bytes).human().to_string(),
        paths,
    ]
}
