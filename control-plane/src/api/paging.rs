//! Keyset pagination. A page token names the last item returned, so adding or removing items does not shift later
//! pages.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_common::api::v1::{PAGE_DEFAULT, PAGE_MAX, Page};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::RuntimeFlavor;

use super::filter::Filter;
use super::leaf::{Leaf, leaf};
use super::part::part;
use super::problem::ApiError;
use super::shape::{Listed, Shape};

/// Maximum length of a page token. The token contains the filter and the last item's sort values.
const TOKEN_MAX: usize = 8 * 1024;

/// Runs work that may scan every row, without blocking other requests on the same runtime thread.
pub(crate) fn at_length<T>(work: impl FnOnce() -> T) -> T {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// An iterator of known length. `count` returns the number of remaining rows without visiting them.
pub(crate) struct Counted<I> {
    pub rows: I,
    pub left: usize,
}

impl<I: Iterator> Iterator for Counted<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        let row = self.rows.next()?;
        self.left = self.left.saturating_sub(1);
        Some(row)
    }

    fn count(self) -> usize {
        self.left
    }
}

/// A page token: the list and filter that it belongs to, and the key of the last item.
#[derive(Debug, Serialize, Deserialize)]
struct Token {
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
    shape: Shape,
}

impl PageRequest {
    /// `scope` identifies the list and its filters; a token from another scope is rejected. The size is capped at
    /// [`PAGE_MAX`].
    pub fn new(size: Option<u32>, token: Option<&str>, mut scope: String, shape: Shape) -> Result<Self, ApiError> {
        scope.push_str(shape.scope());
        let size = match size {
            Some(0) => return Err(ApiError::bad_request("query: page_size must be at least 1")),
            Some(size) => (size as usize).min(PAGE_MAX),
            None => PAGE_DEFAULT,
        };
        let (after, total) = match token.filter(|token| !token.is_empty()) {
            None => (None, None),
            Some(token) => {
                let bytes = Some(token).filter(|token| token.len() <= TOKEN_MAX).and_then(|token| URL_SAFE_NO_PAD.decode(token).ok());
                let token: Option<Token> = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
                let token = token.ok_or_else(|| ApiError::bad_request("query: page_token is not one of ours"))?;
                if token.scope != scope {
                    return Err(ApiError::bad_request("query: page_token belongs to another list or filter"));
                }
                (Some(token.after), Some(token.total))
            }
        };
        let (after, ordered_after) = if shape.is_ordered() { (None, after) } else { (after, None) };
        Ok(PageRequest { size, after, ordered_after, total, scope, shape })
    }

    /// Builds one page from the rows after the cursor and applies the list options. Rows for which `render` returns
    /// `None` are omitted.
    pub fn list<R, T: Serialize>(
        &self,
        index: u64,
        mut rows: impl Iterator<Item = R>,
        key: impl Fn(&R) -> String,
        render: impl Fn(R) -> Option<T>,
    ) -> Result<Listed<T>, ApiError> {
        if self.shape.is_plain() {
            let page: Vec<R> = rows.by_ref().take(self.size).collect();
            let rest = match self.total {
                None => rows.count(),
                Some(_) => usize::from(rows.next().is_some()),
            };
            let total_size_estimate = self.total.unwrap_or((page.len() + rest) as u64);
            let next_page_token = page.last().filter(|_| rest > 0).map(|last| self.token(&key(last), total_size_estimate));
            let items = page.into_iter().filter_map(render).collect();
            return Ok(Listed::Whole(Page { items, next_page_token, index, total_size_estimate }));
        }
        let keyed = |row: R| {
            let key = key(&row);
            Some((key, render(row)?))
        };
        self.choose(index, rows, keyed, part, leaf, |item| item)
    }

    /// Like [`PageRequest::list`], for a list that must be scanned in full. `summary` provides every field used for
    /// filtering and sorting, so only the rows on the page are rendered.
    pub fn list_by<R, G: Serialize, T: Serialize>(
        &self,
        index: u64,
        rows: impl Iterator<Item = R>,
        key: impl Fn(&R) -> String,
        glance: impl Fn(&R) -> G,
        render: impl Fn(R) -> T,
    ) -> Result<Listed<T>, ApiError> {
        let keyed = |row: R| Some((key(&row), row));
        self.choose(index, rows, keyed, |row, fields| part(&glance(row), fields), |row, path| leaf(&glance(row), path), render)
    }

    fn choose<R, S, T: Serialize>(
        &self,
        index: u64,
        mut rows: impl Iterator<Item = R>,
        keyed: impl Fn(R) -> Option<(String, S)>,
        seen: impl Fn(&S, &[&str]) -> Result<Value, serde_json::Error>,
        at: impl Fn(&S, &[String]) -> Result<Leaf, serde_json::Error>,
        shown: impl Fn(S) -> T,
    ) -> Result<Listed<T>, ApiError> {
        let mut looked_at = 0u64;
        let found = {
            let keyed = rows.by_ref().inspect(|_| looked_at += 1).filter_map(keyed);
            at_length(|| self.shape.cut(self.size, self.ordered_after.as_deref(), keyed, seen, at, shown))?
        };
        // Assume that the unscanned rows match the filter at the same rate as the scanned ones.
        let estimate = || found.fitting * (looked_at + rows.count() as u64) / looked_at.max(1);
        let total_size_estimate = self.total.unwrap_or_else(estimate);
        let next_page_token = found.next.map(|place| self.token(&place, total_size_estimate));
        Ok(Listed::Shaped(Page { items: found.items, next_page_token, index, total_size_estimate }))
    }

    /// Returns the optional filter, or `None` if `order_by` or `fields` was given as well.
    pub fn only_filter(&self) -> Option<Option<&Filter>> {
        self.shape.only_filter()
    }

    /// Returns whether `fields` includes `field`. Some values are only looked up when requested this way.
    pub fn names(&self, field: &str) -> bool {
        self.shape.names(field)
    }

    /// Returns whether a filter or an order was given, which requires scanning the whole list.
    pub fn is_chosen(&self) -> bool {
        !self.shape.scope().is_empty()
    }

    /// Returns whether the list is filtered or sorted using only the given fields, such as `deployment.phase`.
    pub fn is_chosen_by(&self, fields: &[&str]) -> bool {
        self.is_chosen() && self.shape.chosen_by().all(|path| fields.contains(&&*path.join(".")))
    }

    fn token(&self, after: &str, total: u64) -> String {
        let token = Token { scope: self.scope.clone(), after: after.to_owned(), total };
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).expect("two strings are JSON"))
    }

    /// Parses the key of the previous page's last item.
    pub fn after<K: std::str::FromStr>(&self) -> Result<Option<K>, ApiError> {
        let parse = |text: &String| text.parse().map_err(|_| ApiError::bad_request("query: page_token is not one of ours"));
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
        let (mut seen, mut token) = (Vec::new(), None::<String>);
        loop {
            let request = PageRequest::new(Some(10), token.as_deref(), "list".into(), Shape::default()).unwrap();
            let after: Option<u32> = request.after().unwrap();
            let rest = items.iter().copied().filter(|n| after.is_none_or(|after| *n > after));
            let Listed::Whole(page) = request.list(7, rest, u32::to_string, Some).unwrap() else { panic!("it is not shaped") };
            assert_eq!(page.total_size_estimate, 25);
            seen.extend(page.items);
            match page.next_page_token {
                Some(next) => token = Some(next),
                None => break,
            }
        }
        assert_eq!(seen, items);
    }

    #[test]
    fn a_page_costs_what_is_on_it_however_long_the_list() {
        let looked_at = std::cell::Cell::new(0);
        let rows = |after: u32| Counted {
            rows: (after..10_000u32).inspect(|_| looked_at.set(looked_at.get() + 1)),
            left: 10_000 - after as usize,
        };
        let first = PageRequest::new(Some(100), None, "list".into(), Shape::default()).unwrap();
        let Listed::Whole(page) = first.list(7, rows(0), u32::to_string, Some).unwrap() else { panic!("it is not shaped") };
        assert_eq!((page.items.len(), page.total_size_estimate, looked_at.take()), (100, 10_000, 100));
        let second = PageRequest::new(Some(100), page.next_page_token.as_deref(), "list".into(), Shape::default()).unwrap();
        let Listed::Whole(page) = second.list(7, rows(100), u32::to_string, Some).unwrap() else { panic!("it is not shaped") };
        assert_eq!((page.items[0], page.total_size_estimate, looked_at.take()), (100, 10_000, 101), "and whether there is a third");
    }

    #[test]
    fn a_token_belongs_to_its_filter() {
        let request = PageRequest::new(Some(1), None, "a".into(), Shape::default()).unwrap();
        let token = request.token("1", 2);
        assert!(PageRequest::new(None, Some(&token), "b".into(), Shape::default()).is_err());
        assert!(PageRequest::new(None, Some("!!"), "a".into(), Shape::default()).is_err());
        assert!(PageRequest::new(Some(0), None, "a".into(), Shape::default()).is_err());
        assert_eq!(PageRequest::new(Some(1_000_000), None, "a".into(), Shape::default()).unwrap().size, PAGE_MAX);
    }
}
