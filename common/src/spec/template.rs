//! The project file template that `optimus init` writes.

use std::fmt::Write as _;

use super::fields::FIELDS;

/// Returns a commented starter `optimus.toml`. It lists every field, and comments out those that are not needed at
/// first.
pub fn template() -> String {
    let mut text = "# A project file of Optimus. `optimus explain FIELD` tells more of each field, `optimus validate` checks the file.\n\n\
         name = \"app\"\n\
         # Started directly; by `sh -c` only if the line uses shell syntax.\n\
         run = \"python3 app.py\"\n\
         copies = 1\n\
         port = \"auto\"                # a free host port; the process finds it in $PORT\n\
         health = \"tcp\"               # or a path that must answer 200 to 399: \"/healthz\"\n"
        .to_owned();
    text.push_str("cpu = 0.25                   # cores, a hard limit\nmemory = \"128M..256M\"        # reserved .. killed above\n\n# More, each with an example:\n");
    let above = ["name", "run", "copies", "port", "health", "cpu", "memory"];
    for field in FIELDS.iter().filter(|f| !f.name.contains('.') && !above.contains(&f.name)) {
        let note = if field.available { "" } else { " (not available yet)" };
        let _ = writeln!(text, "#\n# {}{note}", first_sentence(field.about));
        for line in field.example.lines() {
            let _ = writeln!(text, "# {line}");
        }
        let prefix = format!("{}.", field.name);
        let below: Vec<&str> = FIELDS.iter().filter_map(|f| f.name.strip_prefix(&prefix)).filter(|f| *f != "NAME").collect();
        if !below.is_empty() {
            let _ = writeln!(text, "#   its fields: {}", below.join(", "));
        }
    }
    text.push_str("\n# Another environment, `optimus deploy --env prod`:\n#\n# [env.prod]\n# copies = 3\n# memory = \"256M..512M\"\n");
    text
}

fn first_sentence(text: &str) -> &str {
    text.find(". ").map_or(text, |at| &text[..=at])
}
