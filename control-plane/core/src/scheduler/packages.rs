//! The commands that install what a node cannot download, for the distributions whose packages are known.

use std::collections::BTreeSet;

use optimus_common::spec::build::toolchains::Requirement;
use optimus_common::spec::php_site::PHP_FPM;

use crate::state::Node;

/// The series of MariaDB and of PHP in each release, by `os.name` and `os.version`.
const RELEASES: [(&str, &str, &str, &str); 4] = [
    ("debian", "12", "10.11", "8.2"),
    ("debian", "13", "11.8", "8.4"),
    ("ubuntu", "22.04", "10.6", "8.1"),
    ("ubuntu", "24.04", "10.11", "8.3"),
];

fn attribute<'n>(node: &'n Node, name: &str) -> &'n str {
    node.facts.attributes.get(name).map_or("", String::as_str)
}

fn apt_install(node: &Node, packages: &str) -> Option<String> {
    matches!(attribute(node, "os.name"), "debian" | "ubuntu")
        .then(|| format!("sudo apt-get install {packages}"))
}

/// Returns the series of a tool in the node's distribution, such as `10.11`.
pub fn packaged_series(node: &Node, tool: &str) -> Option<&'static str> {
    let os = (attribute(node, "os.name"), attribute(node, "os.version"));
    let (_, _, mariadb, php) = RELEASES
        .into_iter()
        .find(|(name, version, ..)| (*name, *version) == os)?;
    match tool {
        "mariadb" => Some(mariadb),
        "php" => Some(php),
        _ => None,
    }
}

pub(super) fn install_tool(node: &Node, tool: &Requirement) -> Option<String> {
    let series = packaged_series(node, &tool.tool)?;
    let package = match tool.tool.as_str() {
        "php" => "php-cli php-fpm",
        _ => "mariadb-server",
    };
    apt_install(node, package).filter(|_| tool.accepts(&format!("{series}.0")))
}

pub(super) fn install_docker(node: &Node) -> Option<String> {
    match attribute(node, "os.name") {
        "fedora" => Some("sudo dnf install moby-engine".into()),
        _ => apt_install(node, "docker.io"),
    }
}

/// Returns the command that installs the distribution's PHP with these extensions, if its version is acceptable.
pub(super) fn install_php(node: &Node, php: &Requirement, names: &[&str]) -> Option<String> {
    let series =
        packaged_series(node, "php").filter(|series| php.accepts(&format!("{series}.0")))?;
    install_php_extensions(node, series, &[&["cli", PHP_FPM][..], names].concat())
}

pub(super) fn install_php_extensions(node: &Node, php: &str, names: &[&str]) -> Option<String> {
    let series = php.split('.').take(2).collect::<Vec<_>>().join(".");
    let packages: BTreeSet<String> = names
        .iter()
        .map(|name| format!("php{series}-{}", php_package(name)))
        .collect();
    apt_install(node, &Vec::from_iter(packages).join(" "))
}

/// Returns the end of the name of the Debian package that has an extension.
fn php_package(extension: &str) -> &str {
    match extension {
        "mysqli" | "mysqlnd" | "pdo_mysql" => "mysql",
        "pdo_pgsql" => "pgsql",
        "pdo_sqlite" => "sqlite3",
        "pdo_odbc" => "odbc",
        "dom" | "simplexml" | "xmlreader" | "xmlwriter" | "xsl" => "xml",
        "zend-opcache" => "opcache",
        other => other,
    }
}
