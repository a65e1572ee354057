//! Options common to all lists: `filter`, `order_by`, `fields` and long polling.
//!
//! These parameters are removed from the query before the list's handler parses it. They are validated against the
//! OpenAPI schema of the list's items, so every list rejects unknown fields in the same way. A request that uses none
//! of them has no extra cost.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use http::Uri;
use optimus_api_types::v1::Page;
use optimus_common::Span;
use optimus_common::time::SpanError;
use optimus_control_plane::filter::{self, Filter};
use serde::Serialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::item_schema::ItemSchema;
use super::projection::project_fields;
use super::row::{Row, RowFunctions};
use super::sort_key::SortKey;
use crate::json::to_json;
use crate::problem::ApiError;

/// Maximum number of fields in `order_by` and in `fields`.
const ORDER_MAX: usize = 5;
const FIELDS_MAX: usize = 50;

/// Filtering, sorting and projection options for a list. The default leaves the list as the handler produced it.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ListOptions {
    filter: Option<Filter>,
    /// The field path of each sort key, and whether the order is descending.
    order: Vec<(Vec<String>, bool)>,
    fields: Vec<Vec<String>>,
    /// The requested filter and order as text. Part of a page token's scope.
    scope: String,
    /// Long-poll parameters, for lists whose handler does not implement waiting itself.
    pub index: Option<u64>,
    pub wait: Option<Span>,
}

impl ListOptions {
    /// Parses the list options and removes them from the URI's query. With `waits`, `index` and `wait` count as
    /// list options too. `schema` returns `None` if the route is not a list.
    pub fn extract<'a>(
        uri: &mut Uri,
        waits: bool,
        schema: impl FnOnce() -> Option<&'a ItemSchema>,
    ) -> Result<ListOptions, ApiError> {
        // Most requests use no options, so avoid loading the item schema.
        let has_list_options = |query: &str| {
            ["filter=", "order_by=", "fields="]
                .iter()
                .any(|name| query.contains(name))
        };
        let has_options = |query: &str| {
            has_list_options(query)
                || waits && ["index=", "wait="].iter().any(|name| query.contains(name))
        };
        let Some(items) = uri.query().is_some_and(has_options).then(schema).flatten() else {
            return Ok(ListOptions::default());
        };
        let mut options = ListOptions::default();
        let mut rest = Vec::new();
        let mut seen = Vec::new();
        for pair in uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty())
        {
            let Some((name, text)) = form_urlencoded::parse(pair.as_bytes()).next() else {
                continue;
            };
            let bad = |why: String| ApiError::bad_request(format!("query: {name}: {why}"));
            let resolve = |path: &[String]| {
                items.resolve(path).ok_or_else(|| {
                    bad(format!(
                        "unknown field `{}`",
                        path.join(".").chars().take(60).collect::<String>()
                    ))
                    .hint("GET /v1/openapi.json lists the fields of every object")
                })
            };
            match &*name {
                "filter" if !text.trim().is_empty() => {
                    let mut parsed = Filter::parse(&text).map_err(bad)?;
                    for path in parsed.fields_mut() {
                        *path = resolve(path)?;
                    }
                    options.filter = Some(parsed);
                }
                "order_by" if !text.trim().is_empty() => {
                    for part in text.split(',') {
                        let mut words = part.split_whitespace();
                        let (Some(field), direction, None) =
                            (words.next(), words.next(), words.next())
                        else {
                            return Err(bad(
                                "expected a comma-separated list of `field` or `field desc`".into(),
                            ));
                        };
                        let descending = match direction {
                            None | Some("asc") => false,
                            Some("desc") => true,
                            Some(other) => {
                                return Err(bad(format!(
                                    "invalid sort direction `{}`; use asc or desc",
                                    other.chars().take(20).collect::<String>()
                                )));
                            }
                        };
                        let path = filter::parse_path(field).map_err(bad)?;
                        options.order.push((resolve(&path)?, descending));
                    }
                    if options.order.len() > ORDER_MAX {
                        return Err(bad(format!("at most {ORDER_MAX} fields are allowed")));
                    }
                }
                "fields" if !text.trim().is_empty() => {
                    for field in text.split(',') {
                        let path = filter::parse_path(field.trim()).map_err(bad)?;
                        options.fields.push(resolve(&path)?);
                    }
                    if options.fields.len() > FIELDS_MAX {
                        return Err(bad(format!("at most {FIELDS_MAX} fields are allowed")));
                    }
                }
                "index" if waits => {
                    options.index =
                        Some(text.parse().map_err(|_| {
                            bad("expected the index from a previous response".into())
                        })?)
                }
                "wait" if waits => {
                    options.wait = Some(
                        text.parse()
                            .map_err(|error: SpanError| bad(error.to_string()))?,
                    )
                }
                "filter" | "order_by" | "fields" => {}
                _ => {
                    rest.push(pair);
                    continue;
                }
            }
            if seen.contains(&name) {
                return Err(bad("specified more than once".into()));
            }
            if ["filter", "order_by"].contains(&&*name) {
                options.scope.push_str(&format!(" {name}={text}"));
            }
            seen.push(name);
        }
        if !seen.is_empty() {
            let path = uri.path();
            let target = if rest.is_empty() {
                path.to_owned()
            } else {
                format!("{path}?{}", rest.join("&"))
            };
            *uri = target
                .parse()
                .map_err(|_| ApiError::bad_request("malformed request target"))?;
        }
        Ok(options)
    }

    pub fn is_plain(&self) -> bool {
        self.filter.is_none() && self.order.is_empty() && self.fields.is_empty()
    }

    /// Returns the optional filter, or `None` if `order_by` or `fields` was given as well.
    pub fn only_filter(&self) -> Option<Option<&Filter>> {
        (self.order.is_empty() && self.fields.is_empty()).then_some(self.filter.as_ref())
    }

    pub fn filter(&self) -> Option<&Filter> {
        self.filter.as_ref()
    }

    /// Returns whether `fields` includes `field`.
    pub fn requests_field(&self, field: &str) -> bool {
        self.fields
            .iter()
            .any(|path| path.first().is_some_and(|first| first == field))
    }

    pub fn is_ordered(&self) -> bool {
        !self.order.is_empty()
    }

    pub fn scope(&self) -> &str {
        &self.scope
    }

    /// Returns the field paths used for filtering and sorting.
    pub fn filter_and_sort_fields(&self) -> impl Iterator<Item = &[String]> {
        self.filter
            .iter()
            .flat_map(Filter::fields)
            .chain(self.order.iter().map(|(path, _)| &**path))
    }

    /// Filters and sorts `rows` and returns one page. `project` extracts the fields that the filter needs, `sort_key`
    /// extracts a sort key, and `render` runs only for the rows on the page.
    pub fn select_page<R, T: Serialize>(
        &self,
        size: usize,
        after: Option<&str>,
        rows: impl Iterator<Item = (String, R)>,
        project: impl Fn(&R, &[&str]) -> Result<Value, serde_json::Error>,
        sort_key: impl Fn(&R, &[String]) -> Result<SortKey, serde_json::Error>,
        render: impl Fn(R) -> T,
    ) -> Result<SelectedPage, ApiError> {
        let encode = |row: R| self.project_item(&render(row));
        let functions = RowFunctions {
            project: &project,
            sort_key: &sort_key,
            encode: &encode,
        };
        let mut rows = rows.map(|(key, row)| (key, functions.bind(row)));
        self.select_rows(size, after, &mut rows)
    }

    /// Implements [`ListOptions::select_page`]. It is not generic, so all lists share its code.
    fn select_rows<'a>(
        &self,
        size: usize,
        after: Option<&str>,
        rows: &mut dyn Iterator<Item = (String, Box<dyn Row + 'a>)>,
    ) -> Result<SelectedPage, ApiError> {
        let after = match after.filter(|_| self.is_ordered()) {
            Some(text) => Some(self.parse_cursor(text)?),
            None => None,
        };
        let filter_fields: Vec<&str> = self
            .filter
            .iter()
            .flat_map(Filter::fields)
            .filter_map(|path| path.first())
            .map(String::as_str)
            .collect();
        let matches_filter = |row: &dyn Row| match &self.filter {
            Some(filter) => row
                .project(&filter_fields)
                .map(|fields| filter.matches(&fields)),
            None => Ok(true),
        };
        let values = |row: &dyn Row| -> Result<Vec<DirectedSortKey>, serde_json::Error> {
            self.order
                .iter()
                .map(|(path, descending)| {
                    Ok(DirectedSortKey::new(row.sort_key(path)?, *descending))
                })
                .collect()
        };
        let mut page: BTreeMap<(Vec<DirectedSortKey>, String), _> = BTreeMap::new();
        let mut found = Vec::new();
        let mut match_count = 0;
        for (key, row) in rows {
            if !matches_filter(&*row).map_err(ApiError::internal)? {
                continue;
            }
            match_count += 1;
            if !self.is_ordered() {
                found.push((key, row));
                if found.len() > size {
                    break;
                }
                continue;
            }
            let cursor = (values(&*row).map_err(ApiError::internal)?, key);
            if after.as_ref().is_some_and(|after| cursor <= *after) {
                continue;
            }
            // Keep only rows that can still be on this page.
            if page.len() > size
                && page
                    .last_key_value()
                    .is_some_and(|(last, _)| cursor > *last)
            {
                continue;
            }
            page.insert(cursor, row);
            if page.len() > size + 1 {
                page.pop_last();
            }
        }
        for ((values, key), row) in page {
            let values: Vec<&SortKey> = values.iter().map(DirectedSortKey::key).collect();
            found.push((
                String::from_utf8(to_json(&(values, &key))?).map_err(ApiError::internal)?,
                row,
            ));
        }
        let has_more = found.len() > size;
        found.truncate(size);
        let next = found
            .last()
            .filter(|_| has_more)
            .map(|(cursor, _)| cursor.clone());
        let items = found
            .into_iter()
            .map(|(_, row)| row.encode())
            .collect::<Result<_, _>>()
            .map_err(ApiError::internal)?;
        Ok(SelectedPage {
            items,
            next,
            matched: match_count,
        })
    }

    /// Parses the cursor stored in a page token.
    fn parse_cursor(&self, text: &str) -> Result<(Vec<DirectedSortKey>, String), ApiError> {
        let read: Option<(Vec<SortKey>, String)> = serde_json::from_str(text).ok();
        let (values, key) =
            read.ok_or_else(|| ApiError::bad_request("query: invalid page_token"))?;
        Ok((
            values
                .into_iter()
                .zip(&self.order)
                .map(|(value, (_, descending))| DirectedSortKey::new(value, *descending))
                .collect(),
            key,
        ))
    }

    fn project_item<T: Serialize>(&self, item: &T) -> serde_json::Result<Box<RawValue>> {
        if self.fields.is_empty() {
            return to_raw_value(item);
        }
        let names: Vec<&str> = self
            .fields
            .iter()
            .filter_map(|path| path.first())
            .map(String::as_str)
            .collect();
        to_raw_value(&apply_field_mask(
            &project_fields(item, &names)?,
            &self.fields.iter().map(Vec::as_slice).collect::<Vec<_>>(),
        ))
    }
}

/// One page of a filtered, sorted or projected list.
pub(crate) struct SelectedPage {
    pub items: Vec<Box<RawValue>>,
    /// Cursor of the last item, if there are more pages.
    pub next: Option<String>,
    /// Number of scanned rows that matched the filter.
    pub matched: u64,
}

/// Returns only the parts of `item` that `paths` select.
fn apply_field_mask(item: &Value, paths: &[&[String]]) -> Value {
    if paths.iter().any(|path| path.is_empty()) {
        return item.clone();
    }
    match item {
        Value::Array(items) => Value::Array(
            items
                .iter()
                .map(|item| apply_field_mask(item, paths))
                .collect(),
        ),
        Value::Object(map) => {
            let masked = map.iter().filter_map(|(name, value)| {
                let inner: Vec<&[String]> = paths
                    .iter()
                    .filter(|path| path[0] == *name)
                    .map(|path| &path[1..])
                    .collect();
                (!inner.is_empty()).then(|| (name.clone(), apply_field_mask(value, &inner)))
            });
            Value::Object(masked.collect())
        }
        other => other.clone(),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum DirectedSortKey {
    Ascending(SortKey),
    Descending(Reverse<SortKey>),
}

impl DirectedSortKey {
    fn new(leaf: SortKey, descending: bool) -> Self {
        if descending {
            DirectedSortKey::Descending(Reverse(leaf))
        } else {
            DirectedSortKey::Ascending(leaf)
        }
    }

    fn key(&self) -> &SortKey {
        match self {
            DirectedSortKey::Ascending(leaf) | DirectedSortKey::Descending(Reverse(leaf)) => leaf,
        }
    }
}

/// A page whose items are already filtered for the reader and encoded.
#[derive(Debug, Serialize)]
pub(crate) struct ListPage(pub(super) Page<Box<RawValue>>);

impl ListPage {
    pub fn index(&self) -> u64 {
        self.0.index
    }

    /// Serializes the page's contents, for comparing pages from different points in time.
    pub fn content_bytes(&self) -> Result<Vec<u8>, ApiError> {
        let mut body = to_json(self)?;
        body.truncate(without_index(&body).len());
        Ok(body)
    }
}

/// Strips the index and everything after it from a serialized page. The index grows with any change, so it is not part
/// of the page's contents.
pub(crate) fn without_index(body: &[u8]) -> &[u8] {
    const INDEX_KEY: &[u8] = b",\"index\":";
    let end = body
        .windows(INDEX_KEY.len())
        .rposition(|window| window == INDEX_KEY);
    &body[..end.unwrap_or(body.len())]
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::listing::sort_key::extract_sort_key;
    use crate::request::route::TimeoutClass;
    use crate::routes::table;

    fn extract_options(path: &str, query: &str) -> Result<(ListOptions, String), ApiError> {
        let route = table()
            .iter()
            .find(|route| route.path == path && route.method == http::Method::GET)
            .unwrap();
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let mut uri: Uri = format!("{path}?{}", query.replace("%26", "&").replace("%3D", "="))
            .parse()
            .unwrap();
        ListOptions::extract(&mut uri, route.timeout == TimeoutClass::Normal, || {
            route.item_schema()
        })
        .map(|options| (options, uri.to_string()))
    }

    #[test]
    fn list_options_are_removed_from_the_query() {
        let (options, uri) =
            extract_options("/v1/workloads", "project=shop&fields=phase&page_size=3").unwrap();
        assert!(!options.is_plain());
        assert_eq!(uri, "/v1/workloads?project=shop&page_size=3");
        assert!(
            extract_options("/v1/workloads", "project=shop")
                .unwrap()
                .0
                .is_plain()
        );
        assert_eq!(
            extract_options("/v1/status", "fields=x").unwrap().1,
            "/v1/status?fields=x",
            "a route that is not a list must keep its query"
        );
    }

    #[test]
    fn unknown_fields_are_rejected() {
        for good in [
            "fields=project,spec.resources.cpu,deployment.phase",
            "order_by=replicas_ready desc,workload",
            "fields=spec.labels.team",
        ] {
            assert!(
                extract_options("/v1/workloads", good).is_ok(),
                "{good}: {:?}",
                extract_options("/v1/workloads", good).unwrap_err()
            );
        }
        for bad in [
            "fields=phse",
            "order_by=spec.x",
            "order_by=phase down",
            "fields=a..b",
            "fields=phase&fields=phase",
        ] {
            assert_eq!(
                extract_options("/v1/workloads", bad).unwrap_err().status,
                400,
                "{bad}"
            );
        }
    }

    #[test]
    fn sorted_pages_have_no_gaps_or_overlaps() {
        let (options, _) =
            extract_options("/v1/workloads", "order_by=replicas_ready desc").unwrap();
        let items =
            || (0..25).map(|n| (format!("{n:02}"), json!({"replicas_ready": n % 4, "n": n})));
        let mut seen = Vec::new();
        let mut after = None::<String>;
        loop {
            let page = options
                .select_page(
                    10,
                    after.as_deref(),
                    items(),
                    project_fields,
                    extract_sort_key,
                    |item| item,
                )
                .unwrap();
            assert_eq!(page.matched, 25);
            seen.extend(page.items.iter().map(|item| {
                let item: Value = serde_json::from_str(item.get()).unwrap();
                (
                    item["replicas_ready"].as_i64().unwrap(),
                    item["n"].as_i64().unwrap(),
                )
            }));
            match page.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        let mut expected: Vec<(i64, i64)> = (0..25).map(|n| (n % 4, n)).collect();
        expected.sort_by_key(|(ready, n)| (Reverse(*ready), *n));
        assert_eq!(seen, expected);
    }

    #[test]
    fn field_mask_keeps_only_named_fields() {
        let item = json!({"a": {"b": 1, "c": 2}, "l": [{"x": 1, "y": 2}], "z": 3});
        let path = |text: &str| filter::parse_path(text).unwrap();
        let paths = [path("a.b"), path("l.x")];
        assert_eq!(
            apply_field_mask(&item, &paths.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            json!({"a": {"b": 1}, "l": [{"x": 1}]})
        );
    }
}
