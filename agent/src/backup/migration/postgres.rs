//! Observes the copy's tables and locks, through `psql` in its run.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::Span;
use optimus_common::model::rehearsal::{NAMES_MAX, TableLock};
use optimus_common::spec::database::command;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use super::RehearsalError;
use crate::driver::command::{Command, CommandExit, Input, Output};
use crate::driver::{Run, exec_captured};

const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of a line of output, and of the errors that are kept.
const LINE_MAX: usize = 16 << 20;
const ERRORS_MAX: usize = 500;

/// Prints a line for each table and view of the application. A session reports its deletions when it ends, so the query first
/// waits for that, for up to 2 seconds.
const TABLES: &str = "set search_path = pg_catalog; set statement_timeout = 0;
    do $$ begin for n in 1..100 loop
      exit when not exists (select from pg_stat_activity where datname = 'app' and backend_type = 'client backend' and pid <> pg_backend_pid());
      perform pg_sleep(0.02), pg_stat_clear_snapshot();
    end loop; end $$;
    select jsonb_build_object('oid', c.oid::bigint, 'file', c.relfilenode::bigint,
      'name', case nspname when 'public' then relname::text else nspname || '.' || relname end,
      'columns', array(select jsonb_build_array(attnum, attname) from pg_attribute
        where attrelid = c.oid and attnum > 0 and not attisdropped),
      'required', array(select attname from pg_attribute
        where attrelid = c.oid and attnum > 0 and attnotnull and not atthasdef and attidentity = '' and not attisdropped),
      'deleted', pg_stat_get_tuples_deleted(c.oid))
    from pg_class c join pg_namespace n on n.oid = relnamespace
    where relkind in ('r', 'p', 'm', 'v') and nspname !~ '^(pg_|information_schema$)';\n";

/// Prints a line every 20 ms. Each sample is a transaction of its own, which `CREATE INDEX CONCURRENTLY` need not wait for.
const LOCKS: &str = "select jsonb_build_object('at', (extract(epoch from clock_timestamp()) * 1000)::bigint,
      'locks', array(select jsonb_build_array(virtualtransaction, relation::bigint, mode = 'AccessExclusiveLock') from pg_locks
        where granted and locktype = 'relation' and database = (select oid from pg_database where datname = 'app')
          and mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))) \\watch 0.02\n";

pub async fn is_ready(copy: &dyn Run) -> bool {
    let result = exec_captured(copy, command(&["ready"]), QUERY_TIMEOUT).await;
    result.is_ok_and(|result| result.code == 0)
}

/// Runs SQL whose rows are JSON, and passes on each row as it arrives.
async fn query<T: DeserializeOwned>(
    copy: &dyn Run,
    database: &str,
    sql: &str,
    mut on_row: impl FnMut(T),
) -> Result<(), RehearsalError> {
    let (sender, input) = mpsc::channel(2);
    for message in [Input::Bytes(sql.into()), Input::End] {
        let _ = sender.try_send(message); // the channel has capacity for both
    }
    let (output, mut chunks) = mpsc::channel::<Output>(16);
    let argv = command(&["shell", "admin", "-X", "-q", "-At", "-d", database]);
    let psql = copy.exec(Command {
        argv,
        terminal: None,
        input,
        output,
    });
    let read = async move {
        let (mut pending, mut errors) = (Vec::new(), Vec::new());
        while let Some(Output { is_stderr, bytes }) = chunks.recv().await {
            if is_stderr {
                errors.extend(bytes);
                errors.truncate(ERRORS_MAX);
                continue;
            }
            pending.extend(bytes);
            while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                if end > 0 {
                    on_row(
                        serde_json::from_slice(&pending[..end])
                            .map_err(|error| error.to_string())?,
                    );
                }
                pending.drain(..=end);
            }
            if pending.len() > LINE_MAX {
                return Err("a row is too long".to_owned());
            }
        }
        Ok(String::from_utf8_lossy(&errors).trim().to_owned())
    };
    match tokio::try_join!(psql, read) {
        Ok((CommandExit::Code(0), _)) => Ok(()),
        Ok((_, errors)) | Err(errors) => Err(RehearsalError::Query(errors.into())),
    }
}

#[derive(Debug, Clone, Deserialize)]
struct Table {
    oid: u32,
    /// The number of its file, which a rewrite changes.
    file: u32,
    name: String,
    columns: Vec<(i16, String)>,
    /// The columns that are `NOT NULL` and have no default.
    required: Vec<String>,
    /// The rows deleted since the statistics were reset.
    deleted: u64,
}

/// The application's tables, by OID.
#[derive(Debug, Default)]
pub struct Catalog(BTreeMap<u32, Table>);

impl Catalog {
    pub async fn read(copy: &dyn Run) -> Result<Self, RehearsalError> {
        let mut tables = BTreeMap::new();
        let read = query(copy, "app", TABLES, |table: Table| {
            drop(tables.insert(table.oid, table))
        });
        (tokio::time::timeout(QUERY_TIMEOUT, read).await)
            .map_err(|_| RehearsalError::Query("timed out".into()))??;
        Ok(Catalog(tables))
    }

    pub fn rewritten(&self, after: &Catalog) -> Vec<String> {
        let rewritten = self.kept(after).filter(|(old, new)| new.file != old.file);
        shorten(rewritten.map(|(old, _)| old.name.clone()).collect())
    }

    /// Returns each table that still exists, as it was and as it is.
    fn kept<'a>(&'a self, after: &'a Catalog) -> impl Iterator<Item = (&'a Table, &'a Table)> {
        (self.0.values()).filter_map(|old| Some((old, after.0.get(&old.oid)?)))
    }

    pub fn required(&self, after: &Catalog) -> Vec<String> {
        let names = self.kept(after).flat_map(|(old, new)| {
            (new.required.iter())
                .filter(|column| !old.required.contains(column))
                .map(|column| format!("{}.{column}", new.name))
        });
        shorten(names.collect())
    }

    pub fn deleted(&self, after: &Catalog) -> Vec<String> {
        let names = (self.kept(after))
            .filter(|(old, new)| new.deleted > old.deleted)
            .map(|(old, new)| format!("{} ({})", old.name, new.deleted - old.deleted));
        shorten(names.collect())
    }

    /// Returns the tables and columns that no longer have their names. A view may be replaced by one of the same name.
    pub fn dropped(&self, after: &Catalog) -> Vec<String> {
        let mut names = Vec::new();
        for old in self.0.values() {
            let is_view = |new: &&Table| old.file == 0 && new.name == old.name;
            let same = after.0.get(&old.oid).filter(|new| new.name == old.name);
            let Some(new) = same.or_else(|| after.0.values().find(is_view)) else {
                names.push(old.name.clone());
                continue;
            };
            let is_kept = |column: &&(i16, String)| match same {
                Some(_) => new.columns.contains(column),
                None => new.columns.iter().any(|(_, name)| *name == column.1),
            };
            let gone = old.columns.iter().filter(|column| !is_kept(column));
            names.extend(gone.map(|(_, column)| format!("{}.{column}", old.name)));
        }
        shorten(names)
    }
}

fn shorten(mut names: Vec<String>) -> Vec<String> {
    names.sort();
    if names.len() > NAMES_MAX {
        let more = names.drain(NAMES_MAX..).count();
        names.push(format!("and {more} more"));
    }
    names
}

#[derive(Deserialize)]
struct Sample {
    /// Milliseconds, on the server's clock.
    at: u64,
    /// The transaction, the table, and whether the lock blocks reads.
    locks: Vec<(String, u32, bool)>,
}

/// Finds the longest lock on a table that existed before the command. A lock on a new table blocks nobody.
#[derive(Default)]
pub struct Locks {
    /// When each transaction's lock on a table was first seen, and whether it blocks reads.
    held: BTreeMap<(String, u32), (u64, bool)>,
    longest: Option<TableLock>,
}

impl Locks {
    /// Samples the locks while `work` runs. Fails if the sampling ends early, because a lock could then be missed.
    pub async fn watch<T>(
        copy: &dyn Run,
        tables: &Catalog,
        work: impl Future<Output = T>,
    ) -> Result<(T, Option<TableLock>), RehearsalError> {
        let mut locks = Locks::default();
        let (sampled, mut samples) = watch::channel(());
        let sampling = query(copy, "postgres", LOCKS, |sample| {
            locks.record(tables, sample);
            sampled.send_replace(());
        });
        let observed = async {
            tokio::time::timeout(QUERY_TIMEOUT, samples.changed())
                .await
                .ok()?
                .ok()?;
            let result = work.await;
            samples.mark_unchanged();
            tokio::time::timeout(QUERY_TIMEOUT, samples.changed())
                .await
                .ok()?
                .ok()?;
            Some(result)
        };
        let result = tokio::select! {
            result = observed => result,
            ended = sampling => ended.map(|()| None)?,
        };
        let result =
            result.ok_or_else(|| RehearsalError::Query("no sample of the locks arrived".into()))?;
        Ok((result, locks.longest))
    }

    /// Counts a lock as held until the first sample that lacks it.
    fn record(&mut self, tables: &Catalog, Sample { at, locks }: Sample) {
        for ((_, oid), (since, blocks_reads)) in &self.held {
            let held = Span(at.saturating_sub(*since));
            if let Some(table) = tables.0.get(oid)
                && self
                    .longest
                    .as_ref()
                    .is_none_or(|longest| held > longest.held)
            {
                self.longest = Some(TableLock {
                    table: table.name.clone(),
                    held,
                    blocks_reads: *blocks_reads,
                });
            }
        }
        let previous = std::mem::take(&mut self.held);
        for (transaction, oid, blocks_reads) in locks {
            let key = (transaction, oid);
            let known = previous.get(&key).copied().unwrap_or((at, false));
            self.held.entry(key).or_insert(known).1 |= blocks_reads;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog(tables: &[(u32, u32, &str, &[&str])]) -> Catalog {
        let table = |(oid, file, name, columns): &(u32, u32, &str, &[&str])| {
            let columns = (1..)
                .zip(columns.iter().map(|name| (*name).to_owned()))
                .collect();
            (
                *oid,
                Table {
                    oid: *oid,
                    file: *file,
                    name: (*name).to_owned(),
                    columns,
                    required: vec![],
                    deleted: 0,
                },
            )
        };
        Catalog(tables.iter().map(table).collect())
    }

    #[test]
    fn changes_of_tables_and_columns_are_named() {
        let before = catalog(&[
            (1, 1, "orders", &["id", "note"]),
            (2, 2, "users", &["id"]),
            (3, 3, "carts", &[]),
            (4, 0, "totals", &["sum"]),
        ]);
        let after = catalog(&[
            (1, 9, "orders", &["id"]),
            (2, 2, "people", &["id"]),
            (5, 5, "carts", &[]),
            (6, 0, "totals", &["day", "sum"]),
        ]);
        assert_eq!(before.rewritten(&after), ["orders"]);
        assert_eq!(before.dropped(&after), ["carts", "orders.note", "users"]);
    }

    #[test]
    fn longest_lock_is_that_of_one_transaction_on_an_existing_table() {
        let tables = catalog(&[(1, 1, "orders", &[]), (2, 2, "users", &[])]);
        type Held = (&'static str, u32, bool);
        let samples: [(u64, &[Held]); 6] = [
            (0, &[("3/1", 1, true), ("4/1", 7, true)]),
            (100, &[("3/2", 1, true), ("4/1", 7, true)]),
            (
                200,
                &[("3/3", 1, true), ("4/1", 7, true), ("5/1", 2, false)],
            ),
            (300, &[("4/1", 7, true), ("5/1", 2, false)]),
            (400, &[("4/1", 7, true)]),
            (500, &[]),
        ];
        let mut locks = Locks::default();
        for (at, held) in samples {
            let held = held
                .iter()
                .map(|(id, oid, blocks)| ((*id).to_owned(), *oid, *blocks));
            locks.record(
                &tables,
                Sample {
                    at,
                    locks: held.collect(),
                },
            );
        }
        assert_eq!(
            locks.longest,
            Some(TableLock {
                table: "users".into(),
                held: Span(200),
                blocks_reads: false
            })
        );
    }
}
