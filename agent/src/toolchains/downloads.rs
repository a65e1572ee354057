//! Keeps the browsers and models that a build downloads for its application.
//!
//! Their libraries store them in the home directory, which ends with the build. So each library's variable points into the
//! application, both during the build and at run time.

use std::path::Path;

use optimus_common::spec::build::BuildPlan;

/// Returns each library's variable, and its directory relative to the application.
pub fn dirs(plan: &BuildPlan) -> [(&'static str, &'static str); 3] {
    // An npm package downloads while it is installed, and that step is skipped if `node_modules` is cached.
    let playwright = match plan.language.as_deref() {
        Some("node") => "node_modules/.downloads/ms-playwright",
        _ => ".build-tools/ms-playwright",
    };
    [
        ("HF_HUB_CACHE", ".build-tools/huggingface"),
        ("PLAYWRIGHT_BROWSERS_PATH", playwright),
        ("PUPPETEER_CACHE_DIR", "node_modules/.downloads/puppeteer"),
    ]
}

/// Returns the variables of a build whose application is in `app`.
pub fn for_build(plan: &BuildPlan, app: &Path) -> Vec<(String, String)> {
    // Hugging Face derives its cache from `HF_HOME`, unless the more specific variable is set.
    let has_hf_home = plan.env.contains_key("HF_HOME") || plan.variables.contains_key("HF_HOME");
    (dirs(plan).into_iter())
        .filter(|(name, _)| !(has_hf_home && *name == "HF_HUB_CACHE"))
        .map(|(name, dir)| (name.to_owned(), app.join(dir).display().to_string()))
        .collect()
}

/// Returns the variables of a replica whose application is in `app`, for the directories that its build filled. Blocking.
pub fn for_run(plan: &BuildPlan, app: &Path) -> Vec<(String, String)> {
    let mut variables = for_build(plan, app);
    variables.retain(|(_, dir)| Path::new(dir).is_dir());
    variables
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn replica_finds_only_what_its_build_downloaded() {
        let root = tempfile::tempdir().unwrap();
        let [built, running] = ["build", "run"].map(|name| root.path().join(name));
        let plan = BuildPlan::default();
        let (name, dir) = for_build(&plan, &built).pop().unwrap();
        std::fs::create_dir_all(dir).unwrap();
        std::fs::rename(&built, &running).unwrap();
        let dir = running.join("node_modules/.downloads/puppeteer");
        assert_eq!(
            for_run(&plan, &running),
            [(name, dir.display().to_string())]
        );
    }
}
