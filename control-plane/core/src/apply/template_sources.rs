//! Applies changes to template sources.

use optimus_common::Name;

use super::*;
use crate::state::{TEMPLATE_SOURCES_MAX, TemplateSource, TemplateSourceChange};

impl Applier<'_> {
    pub(super) fn change_template_source(
        &mut self,
        name: Name,
        change: TemplateSourceChange,
    ) -> ApplyResult {
        let sources = &mut self.state.template_sources;
        let existing = sources.get(&name).map(|row| TemplateSource::clone(row));
        let row = match (change, existing) {
            (TemplateSourceChange::Set { .. }, None) if sources.len() >= TEMPLATE_SOURCES_MAX => {
                return too_many("template sources", TEMPLATE_SOURCES_MAX as u64);
            }
            (TemplateSourceChange::Set { url, branch }, existing) => TemplateSource {
                catalog: existing
                    .filter(|row| row.url == url)
                    .and_then(|row| row.catalog),
                url,
                branch,
                requested: Some(self.index),
                error: None,
            },
            (TemplateSourceChange::Fetched { requested, result }, Some(row))
                if row.requested == Some(requested) =>
            {
                TemplateSource {
                    requested: None,
                    error: result.as_ref().err().cloned(),
                    catalog: result.ok().or(row.catalog),
                    ..row
                }
            }
            (TemplateSourceChange::Remove, Some(_)) => {
                sources.remove(&name);
                return self.done();
            }
            _ => return self.unchanged(),
        };
        sources.insert(name, Arc::new(row));
        self.done()
    }
}
