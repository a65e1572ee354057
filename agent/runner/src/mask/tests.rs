//! Tests of masking. The encoded texts come from Python's standard library.

use super::*;

fn masker(secrets: &[&str]) -> Masker {
    Masker::new(secrets.iter().map(|&secret| secret.to_owned()).collect())
}

fn mask_in_reads(mut masker: Masker, output: &[u8], size: usize) -> Vec<u8> {
    let mut shown = Vec::new();
    for chunk in output.chunks(size) {
        shown.extend_from_slice(&masker.mask(chunk, false));
    }
    shown.extend_from_slice(&masker.mask(b"", true));
    shown
}

#[test]
fn secrets_are_masked_however_the_output_is_split() {
    let output = b"a totoken b token-two\ntokentoken tok";
    for size in 1..=output.len() {
        let shown = mask_in_reads(masker(&["token", "", "token-two"]), output, size);
        assert_eq!(shown, b"a to*** b ***\n****** tok", "{size}");
    }
}

#[test]
fn search_agrees_with_a_comparison_at_every_position() {
    let mut state = 1u64;
    let mut random = move |bound: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) as usize % bound
    };
    for round in 0..2000 {
        // With two letters, secrets overlap each other and share their samples.
        let shortest = 1 + random(40);
        let mut secrets = vec![String::new(); 1 + random(4)];
        for secret in &mut secrets {
            let length = shortest + random(8);
            secret.extend((0..length).map(|_| ['a', 'b'][random(2)]));
        }
        let mut output = String::new();
        for _ in 0..random(12) {
            let secret = &secrets[random(secrets.len())];
            let part = &secret[..random(secret.len())];
            output.push_str([secret.as_str(), part, "a", "\n"][random(4)]);
        }
        let mut expected = String::new();
        let mut rest = output.as_str();
        while !rest.is_empty() {
            let matches = secrets.iter().filter(|s| rest.starts_with(s.as_str()));
            let length = matches.map(String::len).max();
            expected.push_str(length.map_or(&rest[..1], |_| "***"));
            rest = &rest[length.unwrap_or(1)..];
        }
        let shown = mask_in_reads(Masker::new(secrets), output.as_bytes(), 1 + random(100));
        assert_eq!(String::from_utf8_lossy(&shown), expected, "round {round}");
    }
}

#[test]
fn common_encodings_are_masked() {
    let masker = masker(&["p@ss/wörd \"1\">>>?"]);
    for (output, expected) in [
        ("p@ss/wörd \"1\">>>?", "***"),
        ("p%40ss/w%C3%B6rd%20%221%22%3E%3E%3E%3F", "***"),
        ("p%40ss%2Fw%C3%B6rd%20%221%22%3E%3E%3E%3F", "***"),
        ("p%40ss%2Fw%C3%B6rd+%221%22%3E%3E%3E%3F", "***"),
        ("p@ss/w\\u00f6rd \\\"1\\\">>>?", "***"),
        ("p@ss/wörd \\\"1\\\">>>?", "***"),
        ("p@ss\\/w\\u00f6rd \\\"1\\\">>>?", "***"),
        ("cEBzcy93w7ZyZCAiMSI+Pj4/", "***"),
        ("cEBzcy93w7ZyZCAiMSI-Pj4_", "***"),
        ("eHBAc3Mvd8O2cmQgIjEiPj4+Pw==", "eH***w=="),
        ("eHBAc3Mvd8O2cmQgIjEiPj4-Pw==", "eH***w=="),
        ("eHhwQHNzL3fDtnJkICIxIj4+Pj8=", "eHh***8="),
        ("eHhwQHNzL3fDtnJkICIxIj4-Pj8=", "eHh***8="),
    ] {
        assert_eq!(masker.mask_text(output), expected);
    }
}

#[test]
fn passwords_of_urls_are_masked() {
    for secret in [
        "postgres://shop:p%40ss%2Fword@db:5432/shop",
        "redis://:p@ss/word@cache",
        "mongodb://shop:p%40ss%2Fword@a:1,b:2/shop",
        "jdbc:postgresql://db/shop?user=shop&password=p%40ss%2Fword&ssl=true",
        "Host=db;Password=p@ss/word;Database=shop",
        r#"{"url": "amqp://shop:p%40ss%2Fword@queue"}"#,
    ] {
        let shown = masker(&[secret]).mask_text("shop p@ss/word p%40ss%2Fword");
        assert_eq!(shown, "shop *** ***", "{secret}");
    }
    let short = masker(&["postgres://shop:shop@db/shop"]);
    assert_eq!(short.mask_text("shop"), "shop");
}

#[test]
fn long_secret_is_masked_line_by_line() {
    let key = masker(&["first line\nsecond line\n}\n"]);
    assert_eq!(
        key.mask_text("> first line\n> second line\n> }\nfirst line\\nsecond line\\n}"),
        "> ***\n> ***\n> }\n***"
    );
    let wrapped = format!("{}\n{}\n", "YWJj".repeat(19), "YWJj".repeat(11));
    assert_eq!(
        masker(&[&"abc".repeat(30)]).mask_text(&wrapped),
        "***\n***\n"
    );
}

#[test]
fn added_secrets_keep_earlier_ones_until_the_bound() {
    let mut masker = masker(&["first-value"]);
    assert_eq!(masker.mask(b"a first-", false), &b"a "[..]);
    assert!(masker.add(vec!["second-value".into()]));
    assert!(!masker.add(vec!["first-value".into()]));
    assert_eq!(
        masker.mask(b"value second-value\n", false),
        &b"*** ***\n"[..]
    );
    assert!(masker.add(vec!["x".repeat(SECRETS_BYTES_MAX - 12)]));
    assert_eq!(
        masker.mask_text("first-value second-value"),
        "first-value ***"
    );
}
