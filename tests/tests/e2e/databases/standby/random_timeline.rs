//! Seeded random transactions with a failover. The timeline must agree with `pg_waldump`, and a restore to just before a
//! transaction with a dump.

use std::collections::BTreeMap;

use super::*;

const SCHEMA: &str = "create table t0 (id int, n int, body text); create table t1 (like t0); \
    create table t2 (like t0) partition by hash (id); \
    create table t2_a partition of t2 for values with (modulus 2, remainder 0); \
    create table t2_b partition of t2 for values with (modulus 2, remainder 1); \
    create table counter as select 0 as n";
const CHANGES: [&str; 9] = [
    "insert into TABLE select i, i, md5(i::text) from generate_series(1, NUMBER) i",
    "insert into TABLE select NUMBER, 0, string_agg(md5(i::text), '') from generate_series(1, 900) i",
    "update TABLE set n = n + 1 where id % 3 = NUMBER % 3",
    "update TABLE set id = id + 1, body = body || 'x' where id % 7 = NUMBER % 7",
    "delete from TABLE where id % 5 = NUMBER % 5",
    "alter table TABLE alter n type numeric using n + 0",
    "savepoint a; delete from TABLE; truncate TABLE; rollback to a",
    "savepoint a; update TABLE set n = 0 where id < NUMBER; savepoint b; delete from TABLE where id = 1; release a",
    "savepoint a; alter table TABLE rename to wrong; rollback to a",
];
/// Prints the file of each table, so that the numbers of `pg_waldump` can be named.
const FILES: &str =
    "select 'file', relfilenode, relname from pg_class where relkind = 'r' and relnamespace = 2200";
const POSITION: &str = "select pg_current_wal_lsn(), ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int";

/// The deleted and updated rows of each table, by the position of the commit.
type Counts = BTreeMap<u64, BTreeMap<String, (u64, u64)>>;

#[derive(Default)]
struct Expected {
    counts: Counts,
    /// Each committed `TRUNCATE` and `DROP`, in order.
    removals: Vec<String>,
}

fn word_after<'a>(line: &'a str, marker: &str) -> Option<&'a str> {
    line.split_once(marker)?
        .1
        .split([' ', ','])
        .find(|word| !word.is_empty())
}

fn count_committed(dump: &str, tables: &BTreeMap<String, String>) -> Counts {
    let mut open: BTreeMap<&str, Vec<(&String, bool)>> = BTreeMap::new();
    let mut counts = Counts::new();
    // PostgreSQL 15 also prints a notice if the range starts at a page's header.
    for line in dump.lines().filter(|line| line.starts_with("rmgr:")) {
        let xid = word_after(line, "tx:").unwrap();
        match (
            word_after(line, "rmgr:"),
            word_after(line, "desc:").and_then(|kind| kind.split('+').next()),
        ) {
            (Some("Heap"), Some(kind @ ("DELETE" | "UPDATE" | "HOT_UPDATE"))) => {
                let file = word_after(line, " rel ")
                    .unwrap()
                    .rsplit('/')
                    .next()
                    .unwrap();
                open.entry(xid)
                    .or_default()
                    .extend(tables.get(file).map(|table| (table, kind == "DELETE")));
            }
            (Some("Transaction"), Some("COMMIT")) => {
                let (high, low) = word_after(line, "lsn:").unwrap().split_once('/').unwrap();
                let position = u64::from_str_radix(&format!("{high}{low:0>8}"), 16).unwrap();
                let savepoints = line
                    .split_once("subxacts: ")
                    .map_or("", |(_, rest)| rest.split(';').next().unwrap());
                for (table, is_delete) in savepoints
                    .split(' ')
                    .chain([xid])
                    .filter_map(|xid| open.remove(xid))
                    .flatten()
                {
                    let count = counts
                        .entry(position)
                        .or_default()
                        .entry(table.clone())
                        .or_default();
                    *count = (
                        count.0 + u64::from(is_delete),
                        count.1 + u64::from(!is_delete),
                    );
                }
            }
            _ => {}
        }
    }
    counts
}

impl History {
    /// Runs random transactions with one kind of compressed page images, and adds what they should list.
    fn transact(&mut self, compression: &str, expected: &mut Expected) {
        let mut script = format!("set wal_compression = {compression};\n{FILES};\n");
        for _ in 0..12 {
            let commits = self.rng.below(4) > 0;
            script += "begin;\n";
            for _ in 0..=self.rng.below(4) {
                let change = self
                    .rng
                    .pick(&CHANGES)
                    .replace("NUMBER", &(1 + self.rng.below(999)).to_string());
                script += &format!(
                    "{};\n{FILES};\n",
                    change.replace("TABLE", &format!("t{}", self.rng.below(3)))
                );
            }
            let (statement, removal) = match self.rng.below(8) {
                0 => ("truncate t0", Some("t0 truncated")),
                1 => (
                    "drop table t1; create table t1 (like t0)",
                    Some("t1 dropped"),
                ),
                2 => (
                    "alter table t2_a set unlogged; alter table t2_a set logged",
                    None,
                ),
                _ => ("update counter set n = n + 1", None),
            };
            expected
                .removals
                .extend(removal.filter(|_| commits).map(str::to_owned));
            let between = self.rng.pick(&[
                "checkpoint",
                "vacuum full t0, pg_class, pg_attribute, pg_namespace",
                "vacuum",
                "",
            ]);
            let end = if commits { "commit" } else { "rollback" };
            script += &format!("{statement};\n{end};\n{between};\n{FILES};\n");
        }
        let path = self.site.hosts.path("script.sql");
        fs::write(&path, script).unwrap();
        let before = self.sql("app", POSITION);
        let output = self.run(
            "psql",
            &[
                "-XqAt",
                "-v",
                "ON_ERROR_STOP=1",
                "-d",
                "app",
                "-f",
                path.to_str().unwrap(),
            ],
        );
        let after = self.sql("app", POSITION);
        let files = output
            .lines()
            .filter_map(|line| line.strip_prefix("file|")?.split_once('|'));
        let tables = files
            .map(|(file, table)| (file.to_owned(), table.to_owned()))
            .collect();
        let (start, timeline) = before.trim().split_once('|').unwrap();
        let wal = self.site.volume(self.primary).join("data/pg_wal");
        self.sql("app", "checkpoint");
        let dump = self.run(
            "pg_waldump",
            &[
                "-p",
                wal.to_str().unwrap(),
                "-t",
                timeline,
                "-s",
                start,
                "-e",
                after.split('|').next().unwrap(),
            ],
        );
        expected.counts.extend(count_committed(&dump, &tables));
    }

    /// Deletes rows from a table of its own, and returns the dump from just before that.
    fn destroy(&self, table: &str) -> String {
        self.change("app", &format!("create schema {table}; create table {table}.rows as select generate_series(1, 9) as n"));
        let dump = self.dump();
        self.change("app", &format!("delete from {table}.rows"));
        dump
    }

    fn check_timeline(mut self) {
        self.change("app", "alter system set wal_keep_size = '1GB'");
        self.change("app", &format!("{SCHEMA}; select pg_reload_conf()"));
        let mut expected = Expected::default();
        self.transact("off", &mut expected);
        let first = self.destroy("first");
        self.site.cli(&["backup", "run", DB]).expect(0);
        self.transact("pglz", &mut expected);
        self.change_primary(false);
        self.change("app", "alter system set wal_keep_size = '1GB'");
        self.change("app", "select pg_reload_conf()");
        self.transact("lz4", &mut expected);
        self.transact("zstd", &mut expected);
        let second = self.destroy("second");
        let history = wait_for("the last deletion to be listed", || {
            let output = self
                .site
                .cli(&["db", "history", DB, "--limit", "200", "--json"]);
            Some(output)
                .filter(|output| output.stdout.contains("second.rows"))
                .map(|output| output.json())
        });
        assert_eq!(history["incomplete"], false);
        let (mut listed, mut targets) = (Expected::default(), vec![]);
        for item in history["items"].as_array().unwrap() {
            let id = item["id"].as_str().unwrap();
            let position = u64::from_str_radix(id.split_once('-').unwrap().1, 16).unwrap();
            for change in item["tables"].as_array().unwrap() {
                let table = change["table"].as_str().unwrap();
                let count = (
                    change["deleted"].as_u64().unwrap(),
                    change["updated"].as_u64().unwrap(),
                );
                let removals = ["truncated", "dropped"]
                    .into_iter()
                    .filter(|kind| change[kind] == true);
                listed
                    .removals
                    .extend(removals.map(|kind| format!("{table} {kind}")));
                if table.ends_with(".rows") {
                    targets.push(id);
                } else if count != (0, 0) {
                    listed
                        .counts
                        .entry(position)
                        .or_default()
                        .insert(table.to_owned(), count);
                }
            }
        }
        assert!(expected.counts.len() > 10);
        assert_eq!(listed.counts, expected.counts);
        assert_eq!(listed.removals, expected.removals);
        assert_eq!(targets.len(), 2);
        for (id, dump) in targets.into_iter().zip([first, second]) {
            self.site
                .cli(&["db", "restore", DB, "--before", id, "--yes"])
                .expect(0);
            self.primary = self.site.wait_in_sync().0;
            assert!(
                self.dump() == dump,
                "the data before {id} differs from its dump"
            );
        }
    }
}

#[test]
fn timeline_equals_pg_waldump_on_debians_postgres() {
    on_debians_postgres().check_timeline();
}

#[test]
fn timeline_equals_pg_waldump_on_the_newest_postgres() {
    on_the_newest_postgres().check_timeline();
}
