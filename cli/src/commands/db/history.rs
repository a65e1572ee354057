//! `optimus db history`: lists the transactions that removed or overwrote data.

use optimus_api_types::v1::{DatabaseHistory, DatabaseTransaction, UnreadCause};
use optimus_common::Timestamp;
use optimus_common::backup::TableChange;
use optimus_common::text::counted;

use super::{DatabaseArgs, path};
use crate::commands::backup::parse_point_in_time;
use crate::flags::GlobalArgs;
use crate::ui::change_report::warn;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{local_time, zoned_time};
use crate::ui::output::Terminal;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Start of the range, such as `3d` or `14:02`; a day before its end by default
    #[arg(long, value_name = "TIME", value_parser = parse_point_in_time)]
    since: Option<Timestamp>,
    /// End of the range; the present by default
    #[arg(long, value_name = "TIME", value_parser = parse_point_in_time)]
    until: Option<Timestamp>,
    /// Only changes of this table, such as `orders` or `billing.invoices`
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Number of transactions to list for their row counts
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=200))]
    limit: u32,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let (session, database) = args.database.open(global, terminal, "history").await?;
    let key = &database.key;
    let mut query = vec![("limit", args.limit.to_string())];
    query.extend(args.since.map(|at| ("since", at.to_string())));
    query.extend(args.until.map(|at| ("until", at.to_string())));
    query.extend(args.table.clone().map(|table| ("table", table)));
    let (url, headline) = (
        format!("{}/history", path(key)),
        format!("cannot read the history of {key}"),
    );
    let history: DatabaseHistory = session
        .client
        .get_slow(&url, &query, &headline)
        .await?
        .value;
    if terminal.json {
        return Ok(terminal.json_document(&history)?);
    }
    let range = |from, until| format!("from {} to {}", zoned_time(from), zoned_time(until));
    if history.items.is_empty() {
        let place = args
            .table
            .as_ref()
            .map(|table| format!(" in a table named {}", escape_control(table)));
        terminal.note(&format!(
            "found no deletion, update, TRUNCATE or DROP{} {}",
            place.unwrap_or_default(),
            range(history.since, history.until)
        ));
    } else {
        let mut databases = history
            .items
            .iter()
            .flat_map(|item| &item.tables)
            .map(|change| &change.database);
        let has_several = databases
            .next()
            .is_some_and(|first| databases.any(|other| other != first));
        let rows = history
            .items
            .iter()
            .flat_map(|item| rows(item, has_several));
        terminal.table(&["ID", "TIME", "TABLE", "CHANGE", "DURING"], rows.collect())?;
    }
    for unread in &history.unread {
        // Every database is older than its first backup, so that is a problem only for a start that the user chose.
        if args.since.is_none()
            && unread.cause == UnreadCause::NoBackup
            && unread.until < history.until
        {
            terminal.note(&format!(
                "the history begins with the backup of {}",
                zoned_time(unread.until)
            ));
            continue;
        }
        warn(
            &terminal,
            &format!(
                "not read {}: {}",
                range(unread.from, unread.until),
                unread.message
            ),
        );
    }
    if history.omitted > 0 {
        let count = counted(history.omitted, "older transaction");
        warn(
            &terminal,
            &format!("not listed: {count} with a TRUNCATE or a DROP; pass --until or --table"),
        );
    }
    if history.incomplete {
        warn(
            &terminal,
            "some changes could not be interpreted, so names, counts or transactions may be missing",
        );
    }
    if !history.items.is_empty() {
        terminal.note(&format!(
            "To start a copy from just before one: optimus db restore {key} --before ID --as old"
        ));
    }
    Ok(())
}

/// Returns a row for each table. Only the first names the transaction.
fn rows(transaction: &DatabaseTransaction, names_database: bool) -> Vec<Vec<String>> {
    let changes = transaction.tables.iter().map(|change| {
        let name = match change.table.as_str() {
            "" => format!("database {}", change.database),
            table if names_database => format!("{table} in {}", change.database),
            table => table.to_owned(),
        };
        (escape_control(&name), escape_control(&describe(change)))
    });
    let more = (transaction.more_tables > 0).then(|| {
        (
            counted(transaction.more_tables, "more table"),
            String::new(),
        )
    });
    let during = Vec::from_iter(
        transaction
            .during
            .iter()
            .map(|activity| escape_control(&activity.summary)),
    );
    let mut first = Some([
        transaction.id.to_string(),
        local_time(transaction.at),
        during.join("; "),
    ]);
    let row = |(table, change)| {
        let [id, time, during] = first.take().unwrap_or_default();
        vec![id, time, table, change, during]
    };
    changes.chain(more).map(row).collect()
}

fn describe(change: &TableChange) -> String {
    let count =
        |rows: u64, verb: &str| (rows > 0).then(|| format!("{} {verb}", counted(rows, "row")));
    let parts = [
        change.dropped.then(|| "dropped".to_owned()),
        change.truncated.then(|| "truncated".to_owned()),
        count(change.deleted, "deleted"),
        count(change.updated, "updated"),
    ];
    let columns = change
        .dropped_columns
        .iter()
        .map(|name| format!("column {name} dropped"));
    Vec::from_iter(parts.into_iter().flatten().chain(columns)).join(", ")
}
