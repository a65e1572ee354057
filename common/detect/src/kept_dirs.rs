//! Finds the data that an application's Dockerfile, its Compose file, its upload library or git says to keep.

use std::path::Path;

use optimus_common::spec::{is_database_file, is_plain_path};

use super::final_stage::FinalStage;
use super::tree::SourceTree;
use super::volumes::{DATABASE, VolumeProposal};
use super::{Detected, compose, docker, ignored_data, laravel, node, python, site};

/// Words in the name of a directory that holds data. Compose files also mount code, caches and the output of builds, whose
/// changes a volume would hide.
const DATA_WORDS: [&str; 10] = [
    "data",
    "upload",
    "media",
    "storage",
    "attachment",
    "backup",
    "sqlite",
    "avatar",
    "photo",
    "document",
];
const DATA_NAMES: [&str; 4] = ["db", "database", "files", "instance"];
/// Words in the path of a named volume that holds dependencies, the output of a build or temporary files.
const GENERATED_WORDS: &str =
    "static public asset build dist cache tmp logs node_modules vendor venv bundle .next";
const DIRS_MAX: usize = 8;

/// Adds proposals to a result whose paths are final, and corrects its SQLite file. Earlier proposals win where they overlap.
pub(super) fn propose(tree: &SourceTree<'_>, found: &mut Detected) {
    let mut commands = found.processes.iter().map(|process| process.run.as_deref());
    if commands.all(|run| run.is_some_and(site::is_static_server)) {
        return;
    }
    let is_image = found.build.dockerfile.is_some();
    let file = found.build.dockerfile.clone();
    let file = file.or_else(|| docker::marker_file(tree));
    let text = file.and_then(|file| tree.text(&file));
    let image = FinalStage::parse(&text.unwrap_or_default());
    let in_source = |path: &str| {
        let inside = Path::new(path).strip_prefix(image.dir.as_ref()?).ok()?;
        inside.to_str().map(str::to_owned)
    };
    let service = compose::own_service(tree, &image);
    let (mut mounts, named) = service
        .map(|service| (service.mounts, service.named_volumes))
        .unwrap_or_default();
    mounts.retain(|path| {
        let is_state =
            |source: String| !GENERATED_WORDS.split(' ').any(|word| source.contains(word));
        is_data(path) || (named.contains(path) && in_source(path).is_some_and(is_state))
    });
    let mounts = mounts.into_iter();
    let uploads = node::upload_dirs(tree).into_iter();
    let uploads = uploads.chain(python::upload_dirs(tree));
    let uploads = uploads.chain(laravel::upload_dirs(tree));
    let uploads = uploads.chain(ignored_data::dirs(tree, found));
    let dirs: Vec<String> = if is_image {
        correct_sqlite(tree, &image, found);
        let uploads = uploads.filter_map(|dir| image.absolute(&dir));
        // The server keeps the image's own volumes.
        let dirs = mounts.chain(uploads);
        dirs.filter(|dir| !image.volumes.iter().any(|volume| overlaps(dir, volume)))
            .collect()
    } else {
        let declared = image.volumes.iter().filter(|path| is_data(path)).cloned();
        let dirs = declared.chain(mounts).filter_map(|path| in_source(&path));
        dirs.chain(uploads).collect()
    };
    for dir in dirs.into_iter().take(DIRS_MAX) {
        let source = if is_image {
            in_source(&dir)
        } else {
            Some(dir.clone())
        };
        if is_plain_path(&dir) && !source.is_some_and(|source| has_code(tree, &source)) {
            add(&mut found.volumes, dir);
        }
    }
}

fn add(volumes: &mut Vec<VolumeProposal>, dir: String) {
    // A SQLite volume that is not listed is left out if a database server is connected, but the directory is still needed.
    let is_settled = |volume: &VolumeProposal| volume.is_enabled || !volume.holds_database();
    if volumes
        .iter()
        .any(|volume| is_settled(volume) && overlaps(&dir, &volume.path))
    {
        return;
    }
    // The server takes the first of two overlapping paths.
    let is_inside =
        |volume: &VolumeProposal| volume.path != dir && Path::new(&volume.path).starts_with(&dir);
    let position = volumes.iter().position(is_inside).unwrap_or(volumes.len());
    let proposal = VolumeProposal {
        is_enabled: false,
        ..VolumeProposal::new("files", &dir, super::volumes::FILES)
    };
    volumes.insert(position, proposal);
}

/// Replaces the SQLite file of the development settings with the one that the image's variables name.
fn correct_sqlite(tree: &SourceTree<'_>, image: &FinalStage, found: &mut Detected) {
    let scripts = (image.command.iter()).filter_map(|word| {
        let name = word
            .rsplit('/')
            .next()
            .filter(|name| name.ends_with(".sh"))?;
        tree.peek(name)
            .or_else(|| tree.peek(&format!("docker/{name}")))
    });
    let scripts = Vec::from_iter(scripts).join("\n");
    let exports = scripts.lines().filter_map(|line| {
        let (_, value) = line.trim().strip_prefix("export ")?.split_once('=')?;
        Some(image.expand(value.trim_matches(['"', '\''])))
    });
    let mut values = exports.chain(image.env.values().cloned());
    let file = values.find_map(|value| {
        let path = (value.strip_prefix("sqlite:///"))
            .or(value.strip_prefix("file:"))
            .unwrap_or(&value);
        let path = path.split('?').next()?;
        image
            .absolute(path)
            .filter(|_| path.starts_with('/') && is_database_file(Path::new(path)))
    });
    let Some(file) = file else { return };
    let volumes = &mut found.volumes;
    let is_covered = |path: &String| Path::new(&file).starts_with(path);
    if volumes.iter().any(|volume| is_covered(&volume.path)) {
        return;
    }
    volumes.retain(|volume| volume.contents != DATABASE);
    if image.volumes.iter().any(is_covered) {
        found.sqlite = None;
        return;
    }
    let dir = file.rsplit_once('/').map(|(dir, _)| dir);
    let dir = dir.filter(|dir| is_data(dir) && Some(*dir) != image.dir.as_deref());
    let dir = dir.filter(|dir| !volumes.iter().any(|volume| overlaps(dir, &volume.path)));
    // Another name keeps an existing service's volume where it is.
    let proposal = VolumeProposal {
        is_file: dir.is_none(),
        is_enabled: false,
        ..VolumeProposal::new("database", dir.unwrap_or(&file), DATABASE)
    };
    volumes.push(proposal);
}

fn is_data(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().to_lowercase();
    let is_file = name.trim_start_matches('.').contains('.');
    let has_word = DATA_WORDS.iter().any(|word| name.contains(word));
    !is_file && (has_word || DATA_NAMES.contains(&name.as_str()))
}

fn overlaps(path: &str, other: &str) -> bool {
    Path::new(path).starts_with(other) || Path::new(other).starts_with(path)
}

/// Returns whether a directory of the source has files that a deploy must be able to change.
fn has_code(tree: &SourceTree<'_>, dir: &str) -> bool {
    const DEPTH: usize = 3;
    const LISTINGS_MAX: usize = 20;
    const EXTENSIONS: &str = "js mjs cjs ts tsx py rb php go css sql";
    let is_code = |name: &String| {
        let extension = name.rsplit('.').next();
        !name.contains(".example.") && EXTENSIONS.split(' ').any(|known| Some(known) == extension)
    };
    let mut level = vec![dir.to_owned()];
    for _ in 0..DEPTH {
        if level
            .iter()
            .any(|dir| dir.is_empty() || tree.files(dir).iter().any(is_code))
        {
            return true;
        }
        let inner = |dir: &String| {
            Vec::from_iter(tree.dirs(dir).iter().map(|name| format!("{dir}/{name}")))
        };
        level = level.iter().flat_map(inner).take(LISTINGS_MAX).collect();
    }
    false
}

#[cfg(test)]
mod tests {
    use crate::node::tests::detected;

    const PACKAGE: (&str, &str) = ("package.json", r#"{"scripts": {"start": "a"}}"#);

    fn kept(files: &[(&str, &str)], containers: bool) -> String {
        let found = detected(&[&[PACKAGE], files].concat(), containers);
        Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str())).join(" ")
    }

    #[test]
    fn compose_file_gives_the_port_and_the_data_of_its_own_image() {
        let compose = "services:\n  db:\n    image: postgres\n    ports: ['5432:5432']\n    volumes: ['db:/var/lib/postgresql/data']\n  \
            web:\n    image: example/shop\n    ports: ['80:3000']\n    volumes:\n      - ./uploads:/shop/uploads\n      - ./public:/shop/public\n      \
            - ./db:/shop/db\n      - ./seed:/shop/seed-data:ro\n      - {type: volume, source: state, target: /data}\n";
        let files = [
            ("Dockerfile", "FROM node\nWORKDIR /shop\n"),
            ("compose.yaml", compose),
            ("db/schema.ts", ""),
        ];
        assert_eq!(detected(&files, true).processes[0].inner_port, Some(3000));
        assert_eq!(kept(&files, true), "/shop/uploads /data");
        assert_eq!(kept(&files, false), "uploads");
    }

    #[test]
    fn compose_service_is_recognised_by_a_path_in_the_command() {
        let compose = "services:\n  web:\n    image: shop\n    volumes: ['a:/datastore']\n";
        let files = [
            ("Dockerfile", "FROM a\nCMD shop -d /datastore"),
            ("compose.yaml", compose),
        ];
        assert_eq!(kept(&files, true), "/datastore");
    }

    #[test]
    fn image_volume_is_kept_if_the_source_is_built_instead() {
        let text =
            "FROM node\nWORKDIR /app\nVOLUME /app/data /app/node_modules\nEXPOSE 3000\nEXPOSE 3443";
        let files = [("Dockerfile", text)];
        assert_eq!(kept(&files, false), "data");
        assert_eq!(kept(&files, true), "");
        assert_eq!(detected(&files, true).processes[0].inner_port, Some(3000));
    }

    #[test]
    fn image_names_its_own_sqlite_file() {
        let schema = "datasource db {\n provider = \"sqlite\"\n url = env(\"DATABASE_URL\")\n}";
        for (instructions, expected) in [
            ("", "/app/prisma/dev.db"),
            ("ENV DATABASE_URL=file:/data/shop.db", "/data"),
            ("ENV DATABASE_URL=file:/app/shop.db", "/app/shop.db"),
            ("CMD [\"sh\", \"start.sh\"]", "/var/data"),
            ("CMD ./start.sh\nVOLUME /var/data", ""),
        ] {
            let dockerfile = format!("FROM node\nWORKDIR /app\n{instructions}");
            let files = [
                ("Dockerfile", dockerfile.as_str()),
                ("prisma/schema.prisma", schema),
                (".env.example", "DATABASE_URL=file:./dev.db"),
                ("start.sh", "export DATABASE_URL=\"file:/var/data/shop.db\""),
            ];
            assert_eq!(kept(&files, true), expected, "{instructions}");
        }
    }
}
