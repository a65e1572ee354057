//! Matches host names and path prefixes. Pure.

use std::collections::HashMap;

use optimus_common::spec::network::Route;

/// Values by host name, where `*.example.com` stands for any one label.
pub struct HostMap<T> {
    exact: HashMap<String, T>,
    /// Keyed by the name after `*.`.
    wildcards: HashMap<String, T>,
}

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        HostMap {
            exact: HashMap::new(),
            wildcards: HashMap::new(),
        }
    }
}

impl<T> HostMap<T> {
    pub fn entry(&mut self, pattern: &str) -> std::collections::hash_map::Entry<'_, String, T> {
        match pattern.strip_prefix("*.") {
            Some(parent) => self.wildcards.entry(parent.to_owned()),
            None => self.exact.entry(pattern.to_owned()),
        }
    }

    /// Returns the value for a lowercase host name. An exact entry wins over a wildcard.
    pub fn get(&self, host: &str) -> Option<&T> {
        self.exact
            .get(host)
            .or_else(|| self.wildcards.get(host.split_once('.')?.1))
    }
}

/// Targets by host and path prefix.
pub struct Router<T>(HostMap<Vec<(String, T)>>);

impl<T> Default for Router<T> {
    fn default() -> Self {
        Router(HostMap::default())
    }
}

impl<T> Router<T> {
    pub fn insert(&mut self, route: &Route, target: T) {
        let paths = self.0.entry(&route.host).or_default();
        let at = paths.partition_point(|(prefix, _)| prefix.len() > route.path.len());
        paths.insert(at, (route.path.clone(), target));
    }

    /// Returns the longest matching prefix and its target. A host that has routes of its own never falls back to a
    /// wildcard, which may belong to another service.
    pub fn find(&self, host: &str, path: &str) -> Option<(&str, &T)> {
        let matches = |prefix: &str| {
            prefix.is_empty()
                || path
                    .strip_prefix(prefix)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.0
            .get(host)?
            .iter()
            .find(|(prefix, _)| matches(prefix))
            .map(|(prefix, target)| (prefix.as_str(), target))
    }

    pub fn is_empty(&self) -> bool {
        self.0.exact.is_empty() && self.0.wildcards.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_whole_segment_prefix_of_the_most_specific_host_wins() {
        let mut router = Router::default();
        for (host, path, target) in [
            ("a.test", "", 1),
            ("a.test", "/api/v2", 3),
            ("a.test", "/api", 2),
            ("*.a.test", "", 4),
            ("x.a.test", "/x", 5),
        ] {
            router.insert(
                &Route {
                    host: host.into(),
                    path: path.into(),
                },
                target,
            );
        }
        for (host, path, target) in [
            ("a.test", "/", Some(1)),
            ("a.test", "/apiary", Some(1)),
            ("a.test", "/api", Some(2)),
            ("a.test", "/api/v1", Some(2)),
            ("a.test", "/api/v2/", Some(3)),
            ("b.a.test", "/api", Some(4)),
            ("c.b.a.test", "/", None),
            ("x.a.test", "/x/1", Some(5)),
            ("x.a.test", "/", None),
            ("test", "/", None),
        ] {
            assert_eq!(
                router.find(host, path).map(|(_, target)| *target),
                target,
                "{host}{path}"
            );
        }
    }
}
