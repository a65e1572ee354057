#![allow(clippy::unwrap_used)]

use crate::{Detected, Directory, Options, detect};

const DATABASE: &str = "config/database.yml";
const PRODUCTION: &str = "config/environments/production.rb";
const MIGRATE: Option<&str> = Some("bundle exec rails db:migrate");
const SQLITE: &str = "default: &default\n  adapter: sqlite3\n\ntest:\n  <<: *default\n  database: db/test.sqlite3\n\n\
    production:\n  <<: *default\n  database: storage/db/production.sqlite3\n";

/// Detects a Rails application with these further lines in its Gemfile.
fn rails(gems: &str, files: &[(&str, &str)]) -> Detected {
    let dir = tempfile::tempdir().unwrap();
    let gemfile = format!("gem 'rails'\ngem 'propshaft'\n{gems}\n");
    let base = [
        ("Gemfile", gemfile.as_str()),
        ("config.ru", ""),
        ("config/application.rb", ""),
    ];
    for (path, text) in base.iter().chain(files) {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    detect(&Directory(dir.path().into()), &Options::default()).unwrap()
}

fn variables(found: &Detected) -> Vec<String> {
    let env = found.needs.databases.iter().flat_map(|need| &need.env);
    let address = "<user>:<password>@<host>:<port>";
    env.map(|(name, value)| format!("{name}={}", value.replace(address, "")))
        .collect()
}

fn volumes(found: &Detected) -> Vec<&str> {
    let listed = found.volumes.iter().filter(|volume| volume.is_enabled);
    listed.map(|volume| volume.path.as_str()).collect()
}

fn step(found: &Detected, name: &str) -> Option<(usize, String)> {
    let mut steps = found.build.steps.iter().enumerate();
    let (index, step) = steps.find(|(_, step)| step.name == name)?;
    Some((index, step.run.argv().join(" ")))
}

#[test]
fn application_without_database_yml_gets_one_before_its_gems_and_is_migrated() {
    let found = rails("gem 'mysql2'\ngem 'pg'", &[("db/migrate/1_a.rb", "")]);
    let (index, command) = step(&found, "database.yml").unwrap();
    assert!(index == 0 && command.contains("adapter: postgresql"));
    assert_eq!(variables(&found), ["DATABASE_URL=<url>"]);
    assert_eq!(found.release_command.as_deref(), MIGRATE);

    let found = rails("gem 'sqlite3'", &[("db/schema.rb", "")]);
    assert_eq!(volumes(&found), ["storage"]);

    // A developer's own file is not uploaded.
    let committed = (DATABASE, "production:\n  adapter: postgresql\n");
    let ignored = [committed, (".gitignore", "/config/database.yml\n")];
    assert!(step(&rails("gem 'pg'", &ignored), "database.yml").is_some());
    assert!(step(&rails("gem 'pg'", &[committed]), "database.yml").is_none());

    let found = rails("gem 'mongoid'", &[("db/migrate/1_a.rb", "")]);
    assert!(found.release_command.is_none() && variables(&found).is_empty());
}

#[test]
fn production_settings_and_gems_choose_the_database() {
    let for_heroku =
        "group :development, :test do\n  gem 'sqlite3'\nend\ngem 'pg', group: :production";
    let solid = "default: &default\n  adapter: postgresql\nproduction:\n  primary: &primary\n    <<: *default\n  \
        queue:\n    <<: *primary\n    database: shop_queue\n  reader:\n    <<: *primary\n    replica: true\n";
    let parts = "production:\n  adapter: trilogy\n  host: <%= ENV.fetch('SHOP_HOST') %>\n  port: <%= ENV.fetch('SHOP_PORT') { 1 } %>\n";
    let cases: [(&str, &str, &[&str]); 5] = [
        ("gem 'sqlite3'\ngem 'pg'", SQLITE, &[]),
        (for_heroku, SQLITE, &["DATABASE_URL=<url>"]),
        (
            "gem 'pg'",
            "production:\n  url: <%= ENV['SHOP_URL'] %>\n",
            &["DATABASE_URL=<url>", "SHOP_URL=<url>"],
        ),
        (
            "gem 'pg'\ngem 'trilogy'",
            parts,
            &["DATABASE_URL=trilogy:///<name>", "SHOP_HOST=<host>"],
        ),
        (
            "gem 'pg'",
            solid,
            &[
                "DATABASE_URL=<url>",
                "QUEUE_DATABASE_URL=postgresql:///<name>_queue",
                "READER_DATABASE_URL=<url>",
            ],
        ),
    ];
    for (gems, settings, expected) in cases {
        let found = rails(gems, &[(DATABASE, settings)]);
        assert_eq!(variables(&found), expected, "{settings}");
    }
    let found = rails("gem 'pg'", &[(DATABASE, solid)]);
    assert!(found.release_command.unwrap().ends_with("db:prepare"));
}

#[test]
fn assets_compile_without_the_address_of_a_database() {
    let assets = |settings: &str| {
        let found = rails("gem 'pg'", &[(DATABASE, settings)]);
        step(&found, "assets").unwrap().1
    };
    let placeholder = " DATABASE_URL=postgresql://unused.invalid/unused ";
    assert!(assets("production:\n  url: <%= ENV['DATABASE_URL'] %>\n").contains(placeholder));
    let adapter = "production:\n  adapter: postgresql\n";
    let required = format!("{adapter}  url: <%= ENV.fetch('DATABASE_URL') %>\n");
    assert!(assets(&required).contains(placeholder));
    assert!(!assets(adapter).contains("DATABASE_URL"));
}

#[test]
fn migrations_run_unless_a_start_command_applies_them() {
    let release = |files: &[(&str, &str)]| {
        let files = [files, &[(DATABASE, SQLITE)]].concat();
        rails("gem 'sqlite3'", &files).release_command
    };
    let procfile = ("Procfile", "web: ./bin/start\n");
    let commented = ("bin/start", "# bin/rails db:migrate\nbin/rails server\n");
    assert_eq!(release(&[procfile, commented]).as_deref(), MIGRATE);
    let script = ("bin/start", "bin/rails db:prepare\nbin/rails server\n");
    assert_eq!(release(&[procfile, script]), None);

    let image = |last: &str| format!("FROM ruby\nWORKDIR /rails\n{last}\n");
    let started = image("CMD [\"/rails/bin/start\"]");
    assert_eq!(release(&[("Dockerfile", &started), script]), None);
    let migrated = release(&[("Dockerfile", &started), commented]);
    assert_eq!(migrated.as_deref(), MIGRATE);
    assert_eq!(release(&[("Dockerfile", &image("ENTRYPOINT /init"))]), None);
}

#[test]
fn image_that_runs_its_procfile_is_one_service() {
    let files = [
        ("Dockerfile", "FROM ruby\nCMD [\"bin/boot\"]\n"),
        ("bin/boot", "Supervisor.new(\"Procfile\")\n"),
        ("Procfile", "web: bin/web\nredis: redis-server\n"),
        ("bin/web", "rails db:prepare && rails server\n"),
        (DATABASE, SQLITE),
    ];
    let found = rails("gem 'sqlite3'", &files);
    assert_eq!(found.release_command, None);
    assert!(matches!(&found.processes[..], [one] if one.run.is_none()));
}

#[test]
fn uploads_and_sqlite_files_get_volumes() {
    let storage = "local:\n  service: Disk\n  root: <%= Rails.root.join(\"storage\", \"files\") %>\n\
        disk:\n  service: Disk\n  root: <%= Rails.root.join('var/blobs') %>\namazon:\n  service: S3\n";
    let cases: [(&str, &[&str]); 6] = [
        ("config.active_storage.service = :local", &["storage"]),
        ("config.active_storage.service = :disk", &["var/blobs"]),
        (
            "config.active_storage.service = ENV.fetch('STORE', :local)",
            &["storage"],
        ),
        ("config.active_storage.service = Shop.store", &["storage"]),
        ("config.active_storage.service = :amazon", &[]),
        ("# config.active_storage.service = :local", &[]),
    ];
    for (line, expected) in cases {
        let found = rails("", &[(PRODUCTION, line), ("config/storage.yml", storage)]);
        assert_eq!(volumes(&found), expected, "{line}");
    }
    let found = rails("gem 'sqlite3'", &[(DATABASE, SQLITE)]);
    assert!(volumes(&found) == ["storage"] && found.volumes.len() == 1);
    assert_eq!(
        volumes(&rails("gem 'carrierwave'", &[])),
        ["public/uploads"]
    );
}

#[test]
fn rails_gets_its_key_and_a_queue_its_cache() {
    let found = rails("gem 'sidekiq'", &[]);
    assert!(found.needs.keys.contains_key("SECRET_KEY_BASE"));
    assert_eq!(variables(&found), ["REDIS_URL=<url>"]);

    let found = rails("", &[(PRODUCTION, "config.require_master_key = true\n")]);
    assert!(found.needs.keys.is_empty() && found.needs.required.contains_key("RAILS_MASTER_KEY"));

    let cable = (
        "config/cable.yml",
        "production:\n  adapter: redis\n  url: <%= ENV['REDIS_URL'] %>\n",
    );
    assert!(variables(&rails("", &[cable])).is_empty());
    let found = rails("gem 'redis'", &[cable]);
    assert_eq!(variables(&found), ["REDIS_URL=<url>"]);

    let puma = "plugin :solid_queue if ENV[\"SOLID_QUEUE_IN_PUMA\"]\n";
    let found = rails("gem 'solid_queue'", &[("config/puma.rb", puma)]);
    assert_eq!(found.env["SOLID_QUEUE_IN_PUMA"], "true");
}

#[test]
fn build_gets_the_variables_with_which_the_gemfile_chooses_gems() {
    let app = r#"{"env": {"HOSTED": "yes", "THEME": "dark"}}"#;
    let found = rails("gem 'pg' if ENV['HOSTED']", &[("app.json", app)]);
    assert_eq!(found.build.env["HOSTED"], "yes");
    assert!(!found.build.env.contains_key("THEME"));
}

#[test]
fn worker_shares_the_uploads_although_only_web_declares_a_disk() {
    let render = "services:\n  - type: web\n    name: shop\n    runtime: ruby\n    \
        disk:\n      name: files\n      mountPath: /opt/render/project/src/storage\n";
    let files = [
        ("render.yaml", render),
        (PRODUCTION, "config.active_storage.service = :local"),
        ("Procfile", "web: puma\nworker: rake jobs:work\n"),
    ];
    assert_eq!(volumes(&rails("", &files)), ["storage"]);
    assert!(volumes(&rails("", &files[..2])).is_empty());
}
