//! Knows the table of each file, and recognises `TRUNCATE` and `DROP` by their changes to PostgreSQL's catalogs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::DataFiles;
use super::rows::{RowChange, Rows, rows_of};
use crate::wal::payload::{Cursor, GLOBAL_TABLESPACE, MAGIC_18, RawRecord, RelationFile};
use crate::wal::records::PAGE_SIZE;

/// The IDs of the catalogs that are followed. A row of each starts with an ID and a name.
const PG_ATTRIBUTE: u32 = 1249;
const PG_CLASS: u32 = 1259;
const PG_DATABASE: u32 = 1262;
const PG_NAMESPACE: u32 = 2615;
const FOLLOWED: [u32; 4] = [PG_CLASS, PG_NAMESPACE, PG_ATTRIBUTE, PG_DATABASE];
/// Lower IDs belong to PostgreSQL itself.
const FIRST_USER_ID: u32 = 16384;
const PUBLIC_SCHEMA: u32 = 2200;
const NAME_LEN: usize = 64;
/// Maximum number of known files, and of names.
const OBJECTS_MAX: usize = 500_000;

/// A table, a schema or a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectId {
    /// Zero for a database.
    pub database: u32,
    catalog: u32,
    id: u32,
}

impl ObjectId {
    fn table(database: u32, id: u32) -> Self {
        ObjectId {
            database,
            catalog: PG_CLASS,
            id,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Label {
    name: String,
    schema: u32,
    /// False for an index, a sequence, a view or a table's TOAST storage.
    has_user_rows: bool,
}

/// A change of a catalog that counts only if its transaction commits.
#[derive(Debug)]
pub(super) enum Effect {
    Renamed(ObjectId, Label),
    Truncated(ObjectId),
    Dropped(ObjectId),
    DroppedColumn(ObjectId, String),
}

/// The name of a table as it is shown. That of a dropped database has no table.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableName {
    pub database: String,
    pub table: String,
}

/// The part of a catalog row that matters here.
struct Entry {
    object: ObjectId,
    label: Label,
    /// The file and the tablespace of a row of `pg_class`.
    storage: Option<(RelationFile, u32)>,
    /// Set for the transient table into which this table is rewritten. The two then swap their files.
    rewrites: Option<u32>,
}

#[derive(Default)]
pub(super) struct Catalog {
    rows: Rows,
    names: Names,
}

#[derive(Default)]
struct Names {
    is_version_18: bool,
    /// The ID of each file's table.
    tables: BTreeMap<RelationFile, u32>,
    labels: BTreeMap<ObjectId, Label>,
    /// The files into which a table was rewritten.
    rewritten: BTreeSet<RelationFile>,
}

impl Names {
    /// Returns `None` for a temporary table, whose rows are not in the WAL.
    fn parse(&self, database: u32, catalog: u32, columns: &[u8]) -> Option<Entry> {
        let mut columns = Cursor(columns);
        let id = columns.u32()?;
        let name = columns.take(NAME_LEN)?.split(|byte| *byte == 0).next()?;
        let name = String::from_utf8_lossy(name).into_owned();
        let object = ObjectId {
            database,
            catalog,
            id,
        };
        if catalog != PG_CLASS {
            let label = Label {
                name,
                schema: PUBLIC_SCHEMA,
                has_user_rows: catalog == PG_DATABASE,
            };
            return Some(Entry {
                object,
                label,
                storage: None,
                rewrites: None,
            });
        }
        let schema = columns.u32()?;
        columns.take(16)?; // types, owner and access method
        // A catalog whose file is in `pg_filenode.map` has 0 here, and starts with a file named by its ID.
        let number = Some(columns.u32()?)
            .filter(|number| *number != 0)
            .unwrap_or(id);
        let tablespace = columns.u32()?;
        columns.take(if self.is_version_18 { 22 } else { 18 })?; // statistics, TOAST table and two flags
        columns.u8().filter(|persistence| *persistence != b't')?;
        let is_table = b"rpm".contains(&columns.u8()?);
        let rewrites = name.strip_prefix("pg_temp_").and_then(|id| id.parse().ok());
        let database = if tablespace == GLOBAL_TABLESPACE {
            0
        } else {
            database
        };
        let has_user_rows = is_table && id >= FIRST_USER_ID && rewrites.is_none();
        Some(Entry {
            object,
            label: Label {
                name,
                schema,
                has_user_rows,
            },
            storage: Some((RelationFile { database, number }, tablespace)),
            rewrites,
        })
    }

    /// Records an entry's file, and its name unless the object has one.
    fn learn(&mut self, entry: &Entry) {
        if self.tables.len().max(self.labels.len()) >= OBJECTS_MAX
            || entry.object.catalog == PG_ATTRIBUTE
        {
            return;
        }
        if let Some((file, _)) = entry.storage {
            self.tables
                .insert(file, entry.rewrites.unwrap_or(entry.object.id));
            self.rewritten.extend(entry.rewrites.map(|_| file));
        }
        self.labels
            .entry(entry.object)
            .or_insert_with(|| entry.label.clone());
    }

    fn learn_page(&mut self, database: u32, catalog: u32, page: &[u8], trusts_flags: bool) {
        for (_, row) in rows_of(page).filter(|_| catalog != PG_ATTRIBUTE) {
            let Some(entry) = self.parse(database, catalog, row.columns) else {
                continue;
            };
            self.learn(&entry);
            if let Some(label) = self
                .labels
                .get_mut(&entry.object)
                .filter(|_| trusts_flags && row.seems_live)
            {
                *label = entry.label;
            }
        }
    }

    fn effects(
        &mut self,
        database: u32,
        catalog: u32,
        change: RowChange,
        effects: &mut Vec<Effect>,
    ) {
        let [old, new] = [change.old, change.new].map(|row| self.parse(database, catalog, &row?));
        if let Some(new) = &new {
            self.learn(new);
        }
        match (old, new) {
            (Some(old), Some(new)) if catalog == PG_ATTRIBUTE => {
                let is_dropped =
                    new.label.name.starts_with("........pg.dropped.") && old.label != new.label;
                let table = ObjectId::table(database, old.object.id);
                effects.extend(is_dropped.then_some(Effect::DroppedColumn(table, old.label.name)));
            }
            (Some(old), Some(new)) => {
                // A table that moves to another tablespace also gets a new file.
                let is_emptied = old.storage.zip(new.storage).is_some_and(|(old, new)| {
                    old.0 != new.0 && old.1 == new.1 && !self.rewritten.contains(&new.0)
                });
                effects.extend(is_emptied.then_some(Effect::Truncated(new.object)));
                if old.label != new.label {
                    effects.push(Effect::Renamed(new.object, new.label));
                }
            }
            (Some(old), None) if catalog != PG_ATTRIBUTE => {
                effects.push(Effect::Dropped(old.object))
            }
            _ => {}
        }
    }
}

impl Catalog {
    /// Reads the catalogs of all databases in a backup.
    pub fn load(data: &dyn DataFiles) -> io::Result<Self> {
        let mut this = Catalog::default();
        let version = String::from_utf8_lossy(&data.read("PG_VERSION")?)
            .trim()
            .parse();
        this.names.is_version_18 = version.is_ok_and(|version: u32| version >= 18);
        let databases = data
            .list("base")?
            .into_iter()
            .filter_map(|name| name.parse().ok());
        for database in databases.chain([0]) {
            let directory = match database {
                0 => "global".to_owned(),
                _ => format!("base/{database}"),
            };
            this.load_map(
                database,
                &data.read(&format!("{directory}/pg_filenode.map"))?,
            );
            for catalog in FOLLOWED {
                let tables = this.names.tables.iter();
                let own =
                    tables.filter(|(file, table)| file.database == database && **table == catalog);
                for file in Vec::from_iter(own.map(|(file, _)| *file)) {
                    let content = data.read(&format!("{directory}/{}", file.number))?;
                    for (page, block) in content.as_chunks::<PAGE_SIZE>().0.iter().zip(0..) {
                        this.rows.load_page(file, block, page);
                        this.names.learn_page(database, catalog, page, true);
                    }
                }
            }
        }
        Ok(this)
    }

    /// Reads the files of the catalogs that `pg_class` itself depends on: a magic number, a count and that many pairs.
    fn load_map(&mut self, database: u32, map: &[u8]) -> Option<()> {
        let mut map = Cursor(map.get(4..)?);
        for _ in 0..map.u32()? {
            let (table, number) = (map.u32()?, map.u32()?);
            self.names
                .tables
                .insert(RelationFile { database, number }, table);
        }
        Some(())
    }

    /// Returns the table of a file. A table's first file is named by its ID.
    pub fn table_of(&self, file: RelationFile) -> ObjectId {
        ObjectId::table(
            file.database,
            self.names.tables.get(&file).copied().unwrap_or(file.number),
        )
    }

    /// Returns whether a table is a catalog whose changes must be passed to [`Self::apply`].
    pub fn follows(table: ObjectId) -> bool {
        FOLLOWED.contains(&table.id)
    }

    /// Returns whether the rows of an object are the user's. An unknown one may have such rows.
    pub fn has_user_rows(&self, object: ObjectId) -> bool {
        let label = self.names.labels.get(&object);
        label.map_or(
            object.id >= FIRST_USER_ID && object.database != 0,
            |label| label.has_user_rows,
        )
    }

    /// Applies a record about the catalog `table`. Returns `None` if it cannot be followed.
    pub fn apply(&mut self, table: ObjectId, record: RawRecord<'_>) -> Option<Vec<Effect>> {
        let ObjectId { database, id, .. } = table;
        self.names.is_version_18 = record.magic >= MAGIC_18;
        let changes = self.rows.apply(record, &mut |page| {
            self.names.learn_page(database, id, page, false)
        })?;
        let mut effects = vec![];
        for change in changes {
            self.names.effects(database, id, change, &mut effects);
        }
        Some(effects)
    }

    pub fn rename(&mut self, object: ObjectId, label: Label) {
        self.names
            .labels
            .entry(object)
            .and_modify(|old| *old = label);
    }

    pub fn name(&self, object: ObjectId) -> TableName {
        let label = |database, catalog, id| {
            self.names.labels.get(&ObjectId {
                database,
                catalog,
                id,
            })
        };
        let name = |database, catalog, id| {
            label(database, catalog, id)
                .map_or_else(|| format!("#{id}"), |label| label.name.clone())
        };
        let ObjectId {
            database,
            catalog,
            id,
        } = object;
        if catalog == PG_DATABASE {
            return TableName {
                database: name(0, catalog, id),
                table: String::new(),
            };
        }
        let table = match label(database, catalog, id).filter(|label| label.schema != PUBLIC_SCHEMA)
        {
            Some(label) => format!(
                "{}.{}",
                name(database, PG_NAMESPACE, label.schema),
                label.name
            ),
            None => name(database, catalog, id),
        };
        TableName {
            database: name(0, PG_DATABASE, database),
            table,
        }
    }

    pub fn forget_object(&mut self, object: ObjectId) {
        self.names.labels.remove(&object);
        if object.catalog == PG_DATABASE {
            self.rows.forget(|file| file.database == object.id);
            self.names
                .tables
                .retain(|file, _| file.database != object.id);
            self.names
                .labels
                .retain(|other, _| other.database != object.id);
        }
    }

    pub fn forget_file(&mut self, file: RelationFile) {
        if Catalog::follows(self.table_of(file)) {
            self.rows.forget(|other| other == file);
        }
        self.names.tables.remove(&file);
        self.names.rewritten.remove(&file);
    }
}
