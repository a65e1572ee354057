use optimus_log_text::{Filter, Kind, Level};

fn check(kind: Kind, line: &str, matching: &[&str], others: &[&str]) {
    for (queries, expected) in [(matching, true), (others, false)] {
        for query in queries {
            assert_eq!(
                Filter::parse(query).unwrap().matches(kind, line),
                expected,
                "{query}"
            );
        }
    }
}

#[test]
fn words_phrases_and_expressions_match_text() {
    check(
        Kind::Output,
        "WARN GET /users/42 timed out - Été @types",
        &[
            "",
            "get",
            "éTÉ",
            "/users/42",
            "\"TIMED out\"",
            "/^WARN/",
            "/timed? out/",
            "/users/42 /out/",
            "-post",
            "-",
            "@types",
        ],
        &[
            "get post",
            "\"out timed\"",
            "/warn/",
            "-get",
            "-\"timed out\"",
            "-/\\d+/",
            "/users/43",
        ],
    );
}

#[test]
fn fields_match_exactly_by_wildcard_and_by_number() {
    check(
        Kind::Output,
        r#"{"level":40,"user":{"name":"Ann Lee"},"ms":500,"tags":["a","b"]}"#,
        &[
            "@user.name:\"Ann Lee\"",
            "@user.name:A*n*e",
            "@ms:>=500",
            "@ms:<501",
            "@tags:b",
            "@ms:*",
            "-@x:*",
            "@level:info",
            "-@level:error",
        ],
        &[
            "@user.name:Ann",
            "@user.name:\"A*\"",
            "@name:*",
            "@ms:>500",
            "@user.name:>0",
            "@level:error",
            "-@level:warn",
        ],
    );
    check(
        Kind::Access,
        "::1 GET a/b 503 12ms -",
        &["@status:5xx", "@path:/b", "@duration_ms:<=12"],
        &["@status:4xx", "@replica:*"],
    );
}

#[test]
fn levels_combine_to_the_strictest() {
    let filter = Filter::parse("@level:error")
        .unwrap()
        .and_level(Level::Warn);
    assert_eq!(filter.min_level(), Some(Level::Error));
    assert!(!filter.is_empty() && !filter.matches(Kind::Output, "no level"));
    assert!(Filter::parse(" ").unwrap().is_empty());
}

#[test]
fn errors_name_the_term() {
    for term in [
        "\"open end",
        "@user:",
        "@ms:>fast",
        "@level:loud",
        "-@a:\"b",
    ] {
        let error = Filter::parse(&format!("ok {term}"))
            .unwrap_err()
            .to_string();
        assert!(error.contains(&format!("`{term}`")), "{error}");
    }
    assert_eq!(
        Filter::parse("/(a/").unwrap_err().to_string(),
        "invalid regular expression `(a`: unclosed group"
    );
    assert!(Filter::parse(&"a ".repeat(33)).is_err() && Filter::parse(&"a".repeat(5000)).is_err());
    assert!(
        Filter::default().and_regex(&"a{1000}".repeat(100)).is_err()
            && Filter::default().and_regex(&"a".repeat(1001)).is_err()
    );
}

#[test]
fn prefilter_skips_to_the_matching_line() {
    let noise =
        "1 O {\"msg\":\"a \\\"common\\\" line\",\"user\":\"bob\"}\n1 O ::1 GET a/ 200 3ms -\n"
            .repeat(500);
    let cases = [
        ("common RARE", "rare common"),
        ("/^ra.e$/", "rare"),
        ("@user:ann", r#"{"user":"\u0061nn"}"#),
        ("@total:>5", "total=6"),
        ("@status:5xx", "::1 GET a/ 502 3ms -"),
        ("@duration_ms:>500", "::1 GET a/ 200 501ms -"),
    ];
    for (query, line) in cases {
        let filter = Filter::parse(query).unwrap();
        let block = format!("{noise}2 E {line}\n{noise}");
        assert_eq!(
            filter.next_candidate(block.as_bytes(), 0),
            Some(noise.len()),
            "{query}"
        );
        assert_eq!(
            filter.next_candidate(block.as_bytes(), block.len() - noise.len()),
            None,
            "{query}"
        );
    }
}

#[test]
fn or_joins_the_terms_beside_it() {
    check(
        Kind::Output,
        "ERROR connection refused",
        &[
            "timeout OR refused",
            "a1 OR b2 OR @level:error",
            "connection timeout OR -slow",
            "refused OR",
        ],
        &[
            "timeout OR reset",
            "missing timeout OR refused",
            "timeout or refused",
            "timeout \"OR\" refused",
        ],
    );
}
