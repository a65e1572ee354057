//! Tests of `optimus manpages`. The package checks also run lintian on the pages.

use std::fs;

use crate::harness::TestEnv;

#[test]
fn every_visible_command_has_a_page_with_a_name_section() {
    let cli = TestEnv::new();
    cli.run(&["manpages", "man/man1"]).expect(0);
    let dir = cli.dir.path().join("work/man/man1");
    for entry in fs::read_dir(&dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let page = fs::read_to_string(&path).unwrap();
        assert!(
            page.contains(&format!("\n.SH NAME\n{} \\- ", name.replace('-', "\\-"))),
            "{name}: {page}"
        );
    }
    for (name, exists) in [
        ("optimus", true),
        ("optimus-nodes-join-token", true),
        ("optimus-backup-worker", false),
    ] {
        assert_eq!(dir.join(format!("{name}.1")).exists(), exists, "{name}");
    }
    let page = fs::read_to_string(dir.join("optimus-version.1")).unwrap();
    assert!(
        page.contains(".nf\n\\&optimus version\n\\&optimus version \\-\\-json\n.fi\n"),
        "examples must keep their lines: {page}"
    );
}

#[test]
fn an_unusable_directory_is_an_error() {
    let cli = TestEnv::new();
    cli.write("work/file", "");
    let output = cli.run(&["manpages", "file"]).expect(1);
    assert!(output.err.contains("cannot create file"), "{output:?}");
}
