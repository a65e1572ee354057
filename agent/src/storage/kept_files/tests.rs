use std::os::unix::fs::symlink;
use std::time::Duration;

use optimus_common::Timestamp;
use optimus_common::spec::{NO_SEED_LABEL, VolumeMount, WorkloadSpec};
use optimus_test_support::{desired, spec};

use super::seed::Written;
use super::*;
use crate::storage::volumes::seed::Seed;

const DAY: u64 = 24 * 3600 * 1000;

struct Node(tempfile::TempDir);

fn key(workload: &str) -> WorkloadKey {
    WorkloadKey {
        workload: workload.parse().unwrap(),
        ..desired(1, &spec(&["a"])).key
    }
}

fn record(id: &str, ended_at: u64) -> Record {
    Record {
        summary: KeptFiles {
            id: id.into(),
            replica: "web-0".into(),
            release: 1,
            ended_at: Timestamp(ended_at),
            files: 0,
            bytes: 0,
            paths: vec![],
            partial: false,
        },
        slot: Some(0),
        dir: String::new(),
        ran_for: Span(0),
        was_stopped: false,
        whole: vec![],
    }
}

fn mounting(path: &str) -> WorkloadSpec {
    let mut spec = spec(&["a"]);
    let volume = "data".parse().unwrap();
    let path = path.into();
    spec.placement.mounts = vec![VolumeMount { volume, path }];
    spec
}

/// Writes files that are given as `PATH=TEXT`.
fn write(root: &Path, files: &str) {
    fs::create_dir_all(root).unwrap();
    for (path, text) in files
        .split_whitespace()
        .filter_map(|file| file.split_once('='))
    {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }
}

/// Describes a tree in the form that [`write`] takes.
fn read(root: &Path) -> String {
    let mut found = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let name = path.strip_prefix(root).unwrap().display();
        if path.is_symlink() {
            found.push(format!("{name}@"));
        } else if path.is_dir() {
            pending.extend(children(&path));
        } else {
            found.push(format!("{name}={}", fs::read_to_string(&path).unwrap()));
        }
    }
    found.sort();
    found.join(" ")
}

/// Returns a time after all earlier changes of files, and before all later ones.
fn tick(dir: &Path) -> SystemTime {
    let touch = || {
        fs::write(dir.join("tick"), "x").unwrap();
        fs::metadata(dir.join("tick")).unwrap().modified().unwrap()
    };
    let before = touch();
    while touch() <= before {
        std::thread::sleep(Duration::from_millis(1));
    }
    before
}

impl Node {
    fn new() -> Self {
        Node(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn store(&self) -> KeptStore {
        KeptStore::beside(&self.path("volumes"))
    }

    /// Runs and ends a replica that starts with the files `source`. Returns its kept files.
    fn run(
        &self,
        workload: &str,
        n: u64,
        selection: Selection,
        source: &str,
        work: impl FnOnce(&Path),
    ) -> PathBuf {
        let app = self.path("app");
        write(&app, source);
        let started_at = tick(self.0.path());
        work(&app);
        let sources = vec![Source {
            path: app.clone(),
            at: PathBuf::new(),
            selection,
        }];
        let written = WrittenFiles {
            started_at,
            sources,
        };
        let (store, key, id) = (self.store(), key(workload), n.to_string());
        store
            .keep(&key, record(&id, n), &written, |_| vec![])
            .unwrap();
        tree::remove(app).unwrap();
        store.workload_dir(&key).join(id).join(FILES)
    }

    fn run_writing(&self, workload: &str, n: u64, source: &str, written: &str) -> PathBuf {
        self.run(workload, n, Selection::Changed, source, |app| {
            write(app, written)
        })
    }

    /// Creates the volume of `web`, whose new source has the files `source` at the volume's path.
    fn seed(&self, spec: &WorkloadSpec, source: &str) -> String {
        let (volume, layer) = (self.path("volumes/data"), self.path("layer"));
        write(&self.path("volumes"), "");
        write(&layer, source);
        let written = Written::of(&self.path("volumes"), &key("web"), spec, "data", None);
        let seed = Seed::begin(&volume, AllocId(uuid::Uuid::nil())).unwrap();
        (seed
            .with_written(written)
            .finish_copy(std::slice::from_ref(&layer), None))
        .unwrap();
        let contents = read(&volume);
        for dir in [volume, layer] {
            tree::remove(dir).unwrap();
        }
        contents
    }
}

#[test]
fn changes_are_kept_with_their_databases_and_no_symlink_is_followed() {
    let node = Node::new();
    write(&node.path("outside"), "other=1");
    let kept = node.run(
        "web",
        1,
        Selection::Changed,
        "app.py=1 lib/a=1 shop.db=1",
        |app| {
            write(app, "shop.db-wal=2 data/000003.log=2");
            symlink(node.path("outside"), app.join("link")).unwrap();
        },
    );
    assert_eq!(
        read(&kept),
        "data/000003.log=2 link@ shop.db-wal=2 shop.db=1"
    );
    assert!(!kept.join("lib").exists());
    assert!(!node.run_writing("web", 2, "app.py=1", "").exists());
    let listed = node.store().list(&key("web"));
    assert_eq!(
        Vec::from_iter(listed.iter().map(|kept| (kept.files, kept.bytes))),
        [(4, 3)]
    );
    assert!(node.store().open(&key("other"), "1", ".").is_err());
    assert!(
        node.store()
            .open(&key("other"), "../p.dev.web/1", ".")
            .is_err()
    );
}

#[test]
fn new_volume_takes_the_newest_files_once() {
    let node = Node::new();
    node.run_writing("web", 1, "", "data/old=1");
    let kept = node.run_writing("web", 2, "", "data/a.db=2 data/sub/b=2 report=2");
    let mut moved = mounting("data");
    moved.labels.insert(NO_SEED_LABEL.into(), "data".into());
    assert_eq!(node.seed(&moved, ""), "");
    assert_eq!(
        node.seed(&mounting("data"), "a.db=new a.db-wal=new logo=new"),
        "a.db=2 logo=new sub/b=2"
    );
    assert_eq!(read(&kept), "report=2");
    assert_eq!(node.seed(&mounting("data"), ""), "");
}

#[test]
fn whole_entry_can_be_downloaded_under_a_new_name() {
    let node = Node::new();
    node.run_writing("web", 1, "", "report=2 data/a=2");
    let (root, inner) = node.store().open(&key("web"), "1", ".").unwrap();
    let mut archive = Vec::new();
    root.pack(&inner, &mut archive).unwrap();
    let local = ConfinedDir::open(node.0.path()).unwrap();
    local.unpack(Path::new("saved"), &archive[..]).unwrap();
    assert_eq!(read(&node.path("saved")), "data/a=2 report=2");
}

#[test]
fn volume_for_a_file_takes_its_journals() {
    let node = Node::new();
    node.run_writing("web", 1, "app.py=1", "shop.db=2 shop.db-wal=2 other=2");
    assert_eq!(
        node.seed(&mounting("shop.db"), ""),
        "shop.db-wal=2 shop.db=2"
    );
}

#[test]
fn former_mount_replaces_the_files_of_the_image() {
    let node = Node::new();
    let unchanged = node.run("web", 1, Selection::AllIfChanged, "data/a=1", |_| {});
    assert!(!unchanged.exists());
    node.run("web", 2, Selection::AllIfChanged, "data/a=1", |app| {
        write(app, "data/b=2")
    });
    assert_eq!(node.seed(&mounting("data"), "deleted=1"), "a=1 b=2");
}

#[test]
fn shared_volume_takes_the_files_of_its_users_and_the_largest_prevails() {
    let node = Node::new();
    node.run_writing("web", 1, "", "data/db=1 data/a=1");
    node.run_writing("worker", 2, "", "files/db=2222");
    node.run_writing("unrelated", 3, "", "data/c=3");
    let mut spec = mounting("data");
    let volume = "data".parse().unwrap();
    spec.set_seed_sources(&[(&volume, &key("worker").workload, "files".into())]);
    assert_eq!(node.seed(&spec, ""), "a=1 db=2222");
}

#[test]
fn files_go_after_a_week_or_for_space_and_a_crash_loop_evicts_only_itself() {
    let entry = |id: &str, day: u64, bytes: u64, ran_for: u64| {
        let mut record = record(id, day * DAY);
        record.summary.bytes = bytes;
        record.ran_for = Span(ran_for);
        record.was_stopped = id == "stopped";
        let dir = PathBuf::new();
        Entry { dir, record }
    };
    let deleted = |budget| {
        let web = vec![
            entry("crashed", 9, 40, 1),
            entry("long", 8, 40, 900),
            entry("expired", 2, 1, 900),
        ];
        let others = vec![entry("small", 4, 5, 1), entry("stopped", 10, 1000, 1)];
        let deleted = retention::expendable(vec![web, others], budget, Timestamp(10 * DAY));
        Vec::from_iter(deleted.into_iter().map(|entry| entry.record.summary.id)).join(" ")
    };
    assert_eq!(deleted(100), "expired");
    assert_eq!(deleted(50), "expired crashed");
    assert_eq!(deleted(0), "expired crashed long small");
}
