//! Builds with toolchains that must be installed on this machine: npm, pnpm, yarn, uv, Ruby, PHP, Go, Rust, Maven and
//! .NET. No test outside this module needs them.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{BOTTLE, cluster, cluster_with, deploy_and_get, write};

const NODE_SERVER: &str = "const http = require('http'); const ms = require('ms');\n\
    http.createServer((_, answer) => answer.end('a day is ' + ms('1 day'))).listen(process.env.PORT);\n";

const PACKAGE: &str = r#"{"name": "web", "version": "1.0.0", "scripts": {"start": "node server.js"}, "dependencies": {"ms": "2.1.3"}}"#;

/// Runs a package manager to write its lock file, as a developer would before committing.
fn lock(dir: &Path, command: &[&str]) {
    let done = Command::new(command[0])
        .args(&command[1..])
        .current_dir(dir)
        .output();
    let done = done
        .unwrap_or_else(|error| panic!("{}: {error}; scripts/setup test installs it", command[0]));
    assert!(
        done.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
}

#[test]
fn npm_pnpm_and_yarn_projects_build() {
    let sandbox = cluster();
    let locks: [(&str, &[&str]); 3] = [
        ("npm", &["npm", "install", "--package-lock-only"]),
        ("pnpm", &["pnpm", "install", "--lockfile-only"]),
        ("yarn", &["yarn", "install", "--ignore-scripts"]),
    ];
    for (name, command) in locks {
        let dir = sandbox.path(name);
        write(
            &dir,
            &[
                ("package.json", PACKAGE),
                ("server.js", NODE_SERVER),
                (".gitignore", "node_modules"),
            ],
        );
        lock(&dir, command);
        assert_eq!(deploy_and_get(&sandbox, name, &[]), "a day is 86400000");
        let log = sandbox.run(&["builds", name]).expect(0).stdout;
        assert!(log.contains(&format!("$ {name} ")), "{log}");
        assert_eq!(
            log.contains(&format!("{name}@")) && log.contains("--prefix .build-tools/node"),
            name != "npm",
            "{log}"
        );
    }
}

#[test]
fn yarn_berry_project_starts_with_plug_and_play() {
    let sandbox = cluster();
    let package = PACKAGE.replacen('{', r#"{"packageManager": "yarn@4.9.2", "#, 1);
    assert_eq!(
        deploy_and_get(
            &sandbox,
            "berry",
            &[("package.json", &package), ("server.js", NODE_SERVER)]
        ),
        "a day is 86400000"
    );
}

#[test]
fn rack_app_runs_under_puma() {
    let sandbox = cluster();
    let dir = sandbox.path("rack");
    // A Gemfile without a source uses the gems that are installed on the machine.
    write(
        &dir,
        &[
            ("Gemfile", "gem 'puma'\ngem 'rack'\n"),
            (
                "config.ru",
                "run ->(_) { [200, { 'content-length' => '5' }, ['built']] }\n",
            ),
        ],
    );
    assert_eq!(deploy_and_get(&sandbox, "rack", &[]), "built");
}

#[test]
fn php_app_is_installed_with_composer() {
    let files = [
        (
            "composer.json",
            r#"{"autoload": {"psr-4": {"App\\": "src/"}}}"#,
        ),
        (
            "src/Greeting.php",
            "<?php namespace App; class Greeting { const TEXT = 'built'; }",
        ),
        (
            "public/index.php",
            r"<?php require __DIR__ . '/../vendor/autoload.php'; echo App\Greeting::TEXT;",
        ),
    ];
    assert_eq!(deploy_and_get(&cluster(), "elephant", &files), "built");
}

#[test]
fn uv_builds_from_its_lock_file() {
    let sandbox = cluster();
    let project = "[project]\nname = \"web\"\nversion = \"1.0.0\"\nrequires-python = \">=3.10\"\ndependencies = [\"bottle==0.13.2\"]\n";
    let dir = sandbox.path("fast");
    write(&dir, &[("pyproject.toml", project), ("app.py", BOTTLE)]);
    lock(&dir, &["uv", "lock", "--no-python-downloads"]);
    assert_eq!(deploy_and_get(&sandbox, "fast", &[]), "built");
}

const GO: &str = r#"package main

import ("fmt"; "net/http"; "os")

func main() {
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "built") })
	panic(http.ListenAndServe(":"+os.Getenv("PORT"), nil))
}
"#;

const RUST: &str = r#"use std::io::{Read, Write};

fn main() {
    let port = std::env::var("PORT").unwrap();
    for stream in std::net::TcpListener::bind(format!("0.0.0.0:{port}")).unwrap().incoming() {
        let mut stream = stream.unwrap();
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nbuilt");
    }
}
"#;

const POM: &str = r#"<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId>
  <artifactId>web</artifactId>
  <version>1</version>
  <properties>
    <maven.compiler.release>17</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>
  <build><plugins>
    <plugin><artifactId>maven-jar-plugin</artifactId>
      <configuration><archive><manifest><mainClass>app.Main</mainClass></manifest></archive></configuration></plugin>
  </plugins></build>
</project>
"#;

const JAVA: &str = r#"package app;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;

public class Main {
    public static void main(String[] args) throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress(Integer.parseInt(System.getenv("PORT"))), 0);
        server.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, 5);
            exchange.getResponseBody().write("built".getBytes());
            exchange.close();
        });
        server.start();
    }
}
"#;

#[test]
fn go_and_rust_are_compiled() {
    let sandbox = cluster();
    assert_eq!(
        deploy_and_get(
            &sandbox,
            "gopher",
            &[
                ("go.mod", "module example.com/gopher\n\ngo 1.19\n"),
                ("main.go", GO)
            ]
        ),
        "built"
    );
    let manifest = "[package]\nname = \"crab\"\nversion = \"0.1.0\"\nedition = \"2021\"\n";
    let lock = "version = 3\n\n[[package]]\nname = \"crab\"\nversion = \"0.1.0\"\n";
    assert_eq!(
        deploy_and_get(
            &sandbox,
            "crab",
            &[
                ("Cargo.toml", manifest),
                ("Cargo.lock", lock),
                ("src/main.rs", RUST)
            ]
        ),
        "built"
    );
}

/// Configures Maven to take its plugins from Debian's packages, which are laid out as a repository. Maven adds
/// plexus-utils 1.1 to every plugin, so Debian's version is installed under that number.
fn use_debian_maven_plugins(maven: &Path) {
    const REPOSITORY: &str = "/usr/share/maven-repo";
    let mirror = format!(
        "<mirror><id>debian</id><mirrorOf>*</mirrorOf><url>file://{REPOSITORY}</url></mirror>"
    );
    let utils = maven.join("repository/org/codehaus/plexus/plexus-utils/1.1");
    let pom = "<project><modelVersion>4.0.0</modelVersion><groupId>org.codehaus.plexus</groupId>\
        <artifactId>plexus-utils</artifactId><version>1.1</version></project>";
    fs::create_dir_all(&utils).unwrap();
    fs::write(
        maven.join("settings.xml"),
        format!("<settings><mirrors>{mirror}</mirrors></settings>\n"),
    )
    .unwrap();
    fs::write(utils.join("plexus-utils-1.1.pom"), pom).unwrap();
    let jar = Path::new(REPOSITORY)
        .join("org/codehaus/plexus/plexus-utils/debian/plexus-utils-debian.jar");
    fs::copy(&jar, utils.join("plexus-utils-1.1.jar")).unwrap_or_else(|error| {
        panic!("{}: {error}; scripts/setup test installs it", jar.display())
    });
}

#[test]
fn maven_builds_a_jar() {
    let sandbox = cluster_with(|home| {
        if !home.join(".m2/settings.xml").exists() {
            use_debian_maven_plugins(&home.join(".m2"));
        }
    });
    assert_eq!(
        deploy_and_get(
            &sandbox,
            "coffee",
            &[("pom.xml", POM), ("src/main/java/app/Main.java", JAVA)]
        ),
        "built"
    );
}

const SOLUTION: &str = r#"Project("{FAE04EC0}") = "Web", "src\Web\Web.csproj", "{1}""#;

const CSHARP: &str = r#"var app = WebApplication.Create(args);
app.MapGet("/", () => app.Configuration["Said"]);
app.Run();
"#;

#[test]
fn dotnet_publishes_the_web_project_of_a_solution() {
    let out = Command::new("dotnet").arg("--version").output();
    let out = out.unwrap_or_else(|error| panic!("dotnet: {error}; scripts/setup test installs it"));
    // An SDK needs no extra packages to target its own version.
    let version = String::from_utf8_lossy(&out.stdout);
    let framework = format!(
        "<TargetFramework>net{}.0</TargetFramework>",
        version.split('.').next().unwrap()
    );
    let project = format!(
        "<Project Sdk=\"Microsoft.NET.Sdk.Web\"><PropertyGroup>{framework}<ImplicitUsings>enable</ImplicitUsings></PropertyGroup></Project>"
    );
    let files = [
        ("Shop.sln", SOLUTION),
        ("src/Web/Web.csproj", project.as_str()),
        ("src/Web/Program.cs", CSHARP),
        // This file is published beside the program, and is found only from that directory.
        ("src/Web/appsettings.json", "{ \"Said\": \"built\" }"),
    ];
    assert_eq!(deploy_and_get(&cluster(), "sharp", &files), "built");
}
