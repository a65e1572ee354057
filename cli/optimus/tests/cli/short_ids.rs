//! Commands accept the short IDs that their tables show.

use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::{TestEnv, id, page};

#[test]
fn a_short_id_is_resolved_unless_it_is_ambiguous_or_unknown() {
    let unique = id(0x1_aaaa_aaaa);
    let twin = id(0x1_bbbb_bbbb);
    let other_twin = id(0x2_bbbb_bbbb);
    for (command, path) in [
        (["access", "keys", "rm"], "/v1/keys"),
        (["access", "invitations", "rm"], "/v1/invitations"),
        (["access", "sessions", "rm"], "/v1/sessions"),
        (["nodes", "join-token", "rm"], "/v1/join-tokens"),
    ] {
        let fake = FakeApi::start(move |request| match request.method.as_str() {
            "GET" => Reply::json(page(
                [unique, twin, other_twin]
                    .map(|id| json!({"id": id}))
                    .to_vec(),
            )),
            _ => Reply::json(json!({"index": 7, "changed": true})),
        });
        let cli = TestEnv::with(&fake);
        let remove = |text: &str| cli.run(&[command.as_slice(), &[text]].concat());

        let ambiguous = remove("bbbbbbbb").expect(2).err;
        assert!(
            ambiguous.contains(&twin.to_string()) && ambiguous.contains(&other_twin.to_string()),
            "{ambiguous}"
        );
        remove("cccccccc").expect(3);
        remove("aa").expect(2);
        remove("aaaaaaaa").expect(0);
        remove(&twin.to_string()).expect(0);

        let deleted: Vec<String> = fake
            .requests()
            .into_iter()
            .filter(|request| request.method == "DELETE")
            .map(|request| request.target)
            .collect();
        assert_eq!(
            deleted,
            [format!("{path}/{unique}"), format!("{path}/{twin}")]
        );
    }
}
