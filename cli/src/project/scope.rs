//! The project and environment that a command applies to.

use optimus_common::{Name, WorkloadKey};

/// An optional project and environment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    pub project: Option<Name>,
    pub environment: Option<Name>,
}

impl Scope {
    pub fn contains(&self, key: &WorkloadKey) -> bool {
        self.project
            .as_ref()
            .is_none_or(|project| *project == key.project)
            && self
                .environment
                .as_ref()
                .is_none_or(|environment| *environment == key.environment)
    }

    /// Returns the query parameters that filter a list to this scope.
    pub fn query(&self) -> Vec<(&'static str, String)> {
        let mut query = Vec::new();
        if let Some(project) = &self.project {
            query.push(("project", project.to_string()));
        }
        if let Some(environment) = &self.environment {
            query.push(("environment", environment.to_string()));
        }
        query
    }

    /// Returns the intersection of two scopes, or `None` if they are disjoint.
    pub fn intersect(&self, other: &Scope) -> Option<Scope> {
        let conflict = |a: &Option<Name>, b: &Option<Name>| {
            a.as_ref().zip(b.as_ref()).is_some_and(|(a, b)| a != b)
        };
        let disjoint = conflict(&self.project, &other.project)
            || conflict(&self.environment, &other.environment);
        (!disjoint).then(|| self.or(other))
    }

    /// Fills the unset parts of `self` from `other`.
    #[must_use]
    pub fn or(&self, other: &Scope) -> Scope {
        Scope {
            project: self.project.clone().or_else(|| other.project.clone()),
            environment: self
                .environment
                .clone()
                .or_else(|| other.environment.clone()),
        }
    }
}
