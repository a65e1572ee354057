//! Keyset pagination. A page token names the last item returned, so adding or removing items does not shift later
//! pages.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_api_types::v1::{PAGE_DEFAULT, PAGE_MAX, Page};
use optimus_control_plane::filter::Filter;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::RuntimeFlavor;

use super::options::{ListOptions, ListPage};
use super::projection::project_fields;
use super::sort_key::{SortKey, extract_sort_key};
use crate::log_access::LogAccess;
use crate::problem::ApiError;

/// Maximum length of a page token. The token contains the filter and the last item's sort values.
const TOKEN_MAX: usize = 8 * 1024;

/// Runs work that may scan every row, without blocking other requests on the same runtime thread.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => {
            tokio::task::block_in_place(work)
        }
        _ => work(),
    }
}

/// An iterator of known length. `count` returns the number of remaining rows without visiting them.
pub(crate) struct CountedRows<I> {
    pub rows: I,
    pub remaining: usize,
}

impl<I: Iterator> Iterator for CountedRows<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        let row = self.rows.next()?;
        self.remaining = self.remaining.saturating_sub(1);
        Some(row)
    }

    fn count(self) -> usize {
        self.remaining
    }
}

/// Rules out rows by their summary, so that they need not be rendered.
pub(crate) struct Prefilter<'a> {
    terms: Vec<&'a Filter>,
    /// The top-level fields that the terms use.
    names: Vec<&'a str>,
}

impl Prefilter<'_> {
    pub fn may_match(&self, summary: &impl Serialize) -> bool {
        project_fields(summary, &self.names).map_or(true, |value| {
            self.terms.iter().all(|term| term.matches(&value))
        })
    }
}

/// A page token: the list and filter that it belongs to, and the key of the last item.
#[derive(Debug, Serialize, Deserialize)]
struct PageToken {
    scope: String,
    after: String,
    /// The total reported on the first page. Later pages do not count again.
    #[serde(default)]
    total: u64,
}

/// The requested page of a list.
#[derive(Debug)]
pub(crate) struct PageRequest {
    pub size: usize,
    /// Key of the previous page's last item, if the list is in its default order.
    pub after: Option<String>,
    /// Cursor of the previous page's last item, if `order_by` was given.
    ordered_after: Option<String>,
    total: Option<u64>,
    scope: String,
    options: ListOptions,
    /// Applied before the filter and the order, which would otherwise reveal hidden text.
    log_access: LogAccess,
}

impl PageRequest {
    /// `scope` identifies the list and its filters; a token from another scope is rejected. The size is capped at
    /// [`PAGE_MAX`].
    pub fn new(
        size: Option<u32>,
        token: Option<&str>,
        mut scope: String,
        list_options: ListOptions,
        log_access: LogAccess,
    ) -> Result<Self, ApiError> {
        scope.push_str(list_options.scope());
        let size = match size {
            Some(0) => return Err(ApiError::bad_request("query: page_size must be at least 1")),
            Some(size) => (size as usize).min(PAGE_MAX),
            None => PAGE_DEFAULT,
        };
        let (after, total) = match token.filter(|token| !token.is_empty()) {
            None => (None, None),
            Some(token) => {
                let bytes = Some(token)
                    .filter(|token| token.len() <= TOKEN_MAX)
                    .and_then(|token| URL_SAFE_NO_PAD.decode(token).ok());
                let token: Option<PageToken> =
                    bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
                let token =
                    token.ok_or_else(|| ApiError::bad_request("query: invalid page_token"))?;
                if token.scope != scope {
                    return Err(ApiError::bad_request(
                        "query: page_token belongs to another list or filter",
                    ));
                }
                (Some(token.after), Some(token.total))
            }
        };
        let (after, ordered_after) = if list_options.is_ordered() {
            (None, after)
        } else {
            (after, None)
        };
        Ok(PageRequest {
            size,
            after,
            ordered_after,
            total,
            scope,
            options: list_options,
            log_access,
        })
    }

    /// Builds one page from the rows after the cursor and applies the list options. Rows for which `render` returns
    /// `None` are omitted.
    pub fn list<R, T: Serialize>(
        &self,
        index: u64,
        mut rows: impl Iterator<Item = R>,
        key: impl Fn(&R) -> String,
        render: impl Fn(R) -> Option<T>,
    ) -> Result<ListPage, ApiError> {
        if self.options.is_plain() {
            let page: Vec<R> = rows.by_ref().take(self.size).collect();
            let rest = match self.total {
                None => rows.count(),
                Some(_) => usize::from(rows.next().is_some()),
            };
            let total_size_estimate = self.total.unwrap_or((page.len() + rest) as u64);
            let next_page_token = page
                .last()
                .filter(|_| rest > 0)
                .map(|last| self.token(&key(last), total_size_estimate));
            let items = page
                .into_iter()
                .filter_map(render)
                .map(|item| self.log_access.encode_item(&item))
                .collect::<Result<_, _>>()
                .map_err(ApiError::internal)?;
            return Ok(ListPage(Page {
                items,
                next_page_token,
                index,
                total_size_estimate,
            }));
        }
        let keyed = |row: R| {
            let key = key(&row);
            Some((key, self.log_access.filtered(render(row)?)))
        };
        self.filter_and_sort(
            index,
            rows,
            keyed,
            project_fields,
            extract_sort_key,
            |item| item,
        )
    }

    /// Like [`PageRequest::list`], for a list that must be scanned in full. `summary` provides every field used for
    /// filtering and sorting, so only the rows on the page are rendered. It must contain no workload text.
    pub fn list_by_summary<R, G: Serialize, T: Serialize>(
        &self,
        index: u64,
        rows: impl Iterator<Item = R>,
        key: impl Fn(&R) -> String,
        summary: impl Fn(&R) -> G,
        render: impl Fn(R) -> T,
    ) -> Result<ListPage, ApiError> {
        let keyed = |row: R| Some((key(&row), row));
        self.filter_and_sort(
            index,
            rows,
            keyed,
            |row, fields| project_fields(&summary(row), fields),
            |row, path| extract_sort_key(&summary(row), path),
            |row| self.log_access.filtered(render(row)),
        )
    }

    fn filter_and_sort<R, S, V: Serialize>(
        &self,
        index: u64,
        mut rows: impl Iterator<Item = R>,
        keyed: impl Fn(R) -> Option<(String, S)>,
        project: impl Fn(&S, &[&str]) -> Result<Value, serde_json::Error>,
        sort_key: impl Fn(&S, &[String]) -> Result<SortKey, serde_json::Error>,
        render_item: impl Fn(S) -> V,
    ) -> Result<ListPage, ApiError> {
        let mut scanned = 0u64;
        let found = {
            let keyed = rows.by_ref().inspect(|_| scanned += 1).filter_map(keyed);
            run_blocking(|| {
                self.options.select_page(
                    self.size,
                    self.ordered_after.as_deref(),
                    keyed,
                    project,
                    sort_key,
                    render_item,
                )
            })?
        };
        // Assume that the unscanned rows match the filter at the same rate as the scanned ones.
        let estimate = || found.matched * (scanned + rows.count() as u64) / scanned.max(1);
        let total_size_estimate = self.total.unwrap_or_else(estimate);
        let next_page_token = found
            .next
            .map(|cursor| self.token(&cursor, total_size_estimate));
        Ok(ListPage(Page {
            items: found.items,
            next_page_token,
            index,
            total_size_estimate,
        }))
    }

    /// Returns the part of the filter that can be decided from a summary with `fields`, or `None` if there is none.
    pub fn prefilter(&self, fields: &[&str]) -> Option<Prefilter<'_>> {
        let terms = Some(self.options.filter()?.necessary_terms(fields))
            .filter(|terms| !terms.is_empty())?;
        let names = terms
            .iter()
            .flat_map(|term| term.fields())
            .filter_map(|path| path.first())
            .map(String::as_str)
            .collect();
        Some(Prefilter { terms, names })
    }

    /// Returns the optional filter, or `None` if `order_by` or `fields` was given as well.
    pub fn only_filter(&self) -> Option<Option<&Filter>> {
        self.options.only_filter()
    }

    /// Returns whether `fields` includes `field`. Some values are only looked up when requested this way.
    pub fn requests_field(&self, field: &str) -> bool {
        self.options.requests_field(field)
    }

    /// Returns whether a filter or an order was given, which requires scanning the whole list.
    pub fn is_filtered_or_sorted(&self) -> bool {
        !self.options.scope().is_empty()
    }

    /// Returns whether the list is filtered or sorted using only the given fields, such as `deployment.phase`.
    pub fn is_filtered_or_sorted_by(&self, fields: &[&str]) -> bool {
        self.is_filtered_or_sorted()
            && self
                .options
                .filter_and_sort_fields()
                .all(|path| fields.contains(&&*path.join(".")))
    }

    fn token(&self, after: &str, total: u64) -> String {
        let token = PageToken {
            scope: self.scope.clone(),
            after: after.to_owned(),
            total,
        };
        URL_SAFE_NO_PAD
            .encode(serde_json::to_vec(&token).expect("a page token always serializes to JSON"))
    }

    /// Parses the key of the previous page's last item.
    pub fn after<K: std::str::FromStr>(&self) -> Result<Option<K>, ApiError> {
        let parse = |text: &String| {
            text.parse()
                .map_err(|_| ApiError::bad_request("query: invalid page_token"))
        };
        self.after.as_ref().map(parse).transpose()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn pages_follow_each_other_without_gap_or_overlap() {
        let items: Vec<u32> = (0..25).collect();
        let mut seen = Vec::new();
        let mut token = None::<String>;
        loop {
            let request = PageRequest::new(
                Some(10),
                token.as_deref(),
                "list".into(),
                ListOptions::default(),
                LogAccess::All,
            )
            .unwrap();
            let after: Option<u32> = request.after().unwrap();
            let rest = items
                .iter()
                .copied()
                .filter(|n| after.is_none_or(|after| *n > after));
            let ListPage(page) = request.list(7, rest, u32::to_string, Some).unwrap();
            assert_eq!(page.total_size_estimate, 25);
            seen.extend(
                page.items
                    .iter()
                    .map(|item| item.get().parse::<u32>().unwrap()),
            );
            match page.next_page_token {
                Some(next) => token = Some(next),
                None => break,
            }
        }
        assert_eq!(seen, items);
    }

    #[test]
    fn page_cost_is_independent_of_list_length() {
        let scanned = std::cell::Cell::new(0);
        let rows = |after: u32| CountedRows {
            rows: (after..10_000u32).inspect(|_| scanned.set(scanned.get() + 1)),
            remaining: 10_000 - after as usize,
        };
        let first = PageRequest::new(
            Some(100),
            None,
            "list".into(),
            ListOptions::default(),
            LogAccess::All,
        )
        .unwrap();
        let ListPage(page) = first.list(7, rows(0), u32::to_string, Some).unwrap();
        assert_eq!(
            (page.items.len(), page.total_size_estimate, scanned.take()),
            (100, 10_000, 100)
        );
        let second = PageRequest::new(
            Some(100),
            page.next_page_token.as_deref(),
            "list".into(),
            ListOptions::default(),
            LogAccess::All,
        )
        .unwrap();
        let ListPage(page) = second.list(7, rows(100), u32::to_string, Some).unwrap();
        assert_eq!(
            (
                page.items[0].get(),
                page.total_size_estimate,
                scanned.take()
            ),
            ("100", 10_000, 101),
            "one extra row is scanned to detect a next page"
        );
    }

    #[test]
    fn items_are_serialized_once_for_a_reader_without_logs() {
        struct Item<'a>(&'a std::cell::Cell<u32>, &'a str);

        impl Serialize for Item<'_> {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                self.0.set(self.0.get() + 1);
                serializer.serialize_str(self.1)
            }
        }

        let count = std::cell::Cell::new(0);
        let access = LogAccess::new(&crate::auth::Principal::anonymous(), None);
        let request =
            PageRequest::new(None, None, "list".into(), ListOptions::default(), access).unwrap();
        let rows = ["ready", "last log line: hunter2"].into_iter();
        let page = request
            .list(7, rows, ToString::to_string, |text| {
                Some(Item(&count, text))
            })
            .unwrap();
        assert_eq!(
            serde_json::to_value(page).unwrap()["items"],
            serde_json::json!(["ready", "last log line: [hidden: needs logs permission]"])
        );
        assert_eq!(count.get(), 2);
    }

    #[test]
    fn page_token_and_size_are_validated() {
        let request = PageRequest::new(
            Some(1),
            None,
            "a".into(),
            ListOptions::default(),
            LogAccess::All,
        )
        .unwrap();
        let token = request.token("1", 2);
        assert!(
            PageRequest::new(
                None,
                Some(&token),
                "b".into(),
                ListOptions::default(),
                LogAccess::All
            )
            .is_err()
        );
        assert!(
            PageRequest::new(
                None,
                Some("!!"),
                "a".into(),
                ListOptions::default(),
                LogAccess::All
            )
            .is_err()
        );
        assert!(
            PageRequest::new(
                Some(0),
                None,
                "a".into(),
                ListOptions::default(),
                LogAccess::All
            )
            .is_err()
        );
        assert_eq!(
            PageRequest::new(
                Some(1_000_000),
                None,
                "a".into(),
                ListOptions::default(),
                LogAccess::All
            )
            .unwrap()
            .size,
            PAGE_MAX
        );
    }
}
