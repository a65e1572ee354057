use optimus_log_text::access::Request;
use optimus_log_text::routes::{Latency, RouteTable, fold};

fn add(table: &mut RouteTable, path: &str, status: u16, release: u64) {
    let release = Some(release);
    table.add(&Request {
        agent: None,
        client: "",
        method: "GET",
        host: "",
        path,
        status,
        duration_ms: 5,
        replica: None,
        request_id: None,
        release,
    });
}

/// Returns a distinct word that does not look like an ID.
fn word(number: usize) -> String {
    number
        .to_string()
        .bytes()
        .map(|digit| char::from(digit - b'0' + b'k'))
        .collect()
}

fn count(table: &RouteTable, route: &str) -> u64 {
    table
        .rows()
        .iter()
        .filter(|row| row.route == route)
        .map(|row| row.count)
        .sum()
}

#[test]
fn variable_segments_fold() {
    let ids = "7 -1 0193a5c2-7b1e-7c3d-9f4a-2b6c8d0e1f23 9f86d08 01ARZ3NDEKTSV4RRFFQ69G5FAV cus_NffrFeUfNV2Hib V1StGXR8_Z5jdHi6B-myT \
               ann@example.com ann%40example.com 2027-01-04 2027-01-04T10:00:00Z 10.0.0.1 42-blue-socks ORD123456 dQw4w9WgXcQ";
    for id in ids.split(' ') {
        assert_eq!(fold(&format!("/a/{id}/b/?q=1")), "/a/:id/b", "{id}");
    }
    assert_eq!(fold("/users/42.json"), "/users/:id.json");
    assert_eq!(fold("/index-BxK3_a9Z.js"), "/index-:hash.js");
    assert_eq!(fold("/main.4f3a9c1b.chunk.css"), "/main.:hash.chunk.css");
    assert!(fold(&"/a".repeat(1000)).len() < 30);
}

#[test]
fn names_stay() {
    let names = " v1 v2beta1 2.0 oauth2 s3 i18n 2fa sha256 base64url feed facade getUserProfileById reset-password favicon.ico \
                 jquery.min.js user-settings.js .well-known caf%C3%A9 café";
    for path in names.split(' ').map(|name| format!("/{name}")) {
        assert_eq!(fold(&path), path);
    }
}

#[test]
fn slugs_fold_in_every_release() {
    let mut table = RouteTable::default();
    add(&mut table, "/blog/hello/comments", 500, 1);
    add(&mut table, "/blog/gone/comments", 404, 1);
    for number in 0..1000 {
        add(
            &mut table,
            &format!("/blog/{}/comments", word(number)),
            200,
            2,
        );
    }
    let rows = table.rows();
    assert!(rows.iter().all(|row| row.route == "/blog/:id/comments"));
    let counts: Vec<_> = rows
        .iter()
        .map(|row| (row.release, row.count, row.client_errors, row.server_errors))
        .collect();
    assert_eq!(counts, [(Some(2), 1000, 0, 0), (Some(1), 2, 1, 1)]);
}

#[test]
fn scanner_does_not_displace_routes() {
    let mut table = RouteTable::default();
    for number in 0..20_000 {
        add(&mut table, &format!("/{}.php", word(number)), 404, 1);
        add(&mut table, &format!("/api/{}", word(number)), 401, 1);
        if number % 10_000 == 9_000 {
            add(&mut table, "/api/orders", 200, 1);
            add(&mut table, "/api/orders", 404, 1);
        }
    }
    assert_eq!(count(&table, "/api/orders"), 4);
    assert!(table.rows().len() < 30 && count(&table, "(other)") > 39_000);
}

#[test]
fn routes_survive_when_every_path_is_answered() {
    let mut table = RouteTable::default();
    for number in 0..5000 {
        add(&mut table, &format!("/{}", word(number)), 200, 1);
        if number % 50 == 0 {
            add(&mut table, "/cart", 200, 1);
        }
    }
    assert_eq!(count(&table, "/cart"), 100);
}

#[test]
fn rows_are_bounded_and_count_every_request() {
    let mut table = RouteTable::default();
    for number in 0..60_000 {
        add(
            &mut table,
            &format!(
                "/{}/{}/{}",
                word(number % 40),
                word(number / 40 % 40),
                word(number / 1600)
            ),
            200,
            1,
        );
    }
    let rows = table.rows();
    assert!(rows.len() <= 401);
    assert_eq!(rows.iter().map(|row| row.count).sum::<u64>(), 60_000);
}

#[test]
fn merged_percentiles_are_within_five_percent() {
    let mut halves = [Latency::default(), Latency::default()];
    assert_eq!(halves[0].percentile(50.0), 0);
    for duration in 1..=10_000 {
        halves[duration % 2].record(duration as u64);
    }
    let [mut all, other] = halves;
    all.merge(&other);
    for percent in [10, 50, 95, 99] {
        assert!(all.percentile(percent as f64).abs_diff(percent * 100) <= percent * 5);
    }
    assert_eq!((all.percentile(100.0), all.max()), (10_000, 10_000));
    all.record(u64::MAX);
}
