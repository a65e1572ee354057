//! The fuzz targets. A test also replays the corpus through them.
//!
//! A target panics if the code under test panics or breaks an invariant, such as a value that does not round-trip or an
//! error without a source location. `fuzz/` includes this module by path, to build it with coverage. It may therefore
//! use only the dependencies in `fuzz/Cargo.toml`, and nothing else from this crate.

pub mod git;
pub mod import;
pub mod metrics;
pub mod proxy;
pub mod tokens;

use optimus_common::codec::{self, DecodeError};
use optimus_common::join_token::JoinToken;
use optimus_common::protocol::{
    AllocStatus, Blob, DesiredAlloc, DesiredSetDelta, DesiredSetFrame, Message, NodeFingerprint,
};
use optimus_common::reason::Reason;
use optimus_common::spec::{
    self, ParseContext, ParsedProject, ProjectSpec, SpecErrors, WorkloadSpec,
};
use optimus_common::{Bytes, Millicores, Name, Span};
use optimus_core::state::{Proposal, State};
use optimus_runner::{ExitRecord, Request, RunRecord, StartFile, Status};

/// A fuzz target: takes input bytes and panics on a bug.
pub type Target = fn(&[u8]);

/// All targets by name. The name is also the directory in `fuzz/corpus` and the binary in `fuzz/fuzz_targets`.
pub const TARGETS: &[(&str, Target)] = &[
    ("frame", frame),
    ("envelope", envelope),
    ("msgpack", msgpack),
    ("spec_toml", spec_toml),
    ("spec_json", spec_json),
    ("quantities", quantities),
    ("stored", stored),
    ("join_token", join_token),
    ("runner_files", runner_files),
    ("http_framing", proxy::http_framing),
    ("proxy_protocol", proxy::proxy_protocol),
    ("exposition", metrics::exposition),
    ("compose", import::compose),
    ("nomad", import::nomad),
    ("procfile", import::procfile),
    ("env_file", import::env_file),
    ("git_webhook", git::git_webhook),
    ("jwt", tokens::jwt),
];

/// Decodes a network frame.
pub fn frame(data: &[u8]) {
    let Some((head, payload)) = data.split_first_chunk::<{ codec::FRAME_HEAD }>() else {
        return;
    };
    let Ok((kind, version, length)) = codec::frame_head(*head) else {
        return;
    };
    assert!(length <= codec::FRAME_MAX);
    let payload = &payload[..payload.len().min(length)];
    let Ok(message) = Message::decode(kind, version, payload) else {
        return;
    };
    // Compare the encodings, because a value may contain a NaN, which equals nothing.
    let encoded = message.encode();
    let (kind, version, _) = codec::frame_head(
        encoded[..codec::FRAME_HEAD]
            .try_into()
            .expect("a frame has a head"),
    )
    .expect("our own head");
    let decoded = Message::decode(kind, version, &encoded[codec::FRAME_HEAD..])
        .expect("a re-encoded frame must decode");
    assert_eq!(decoded.encode(), encoded);
    match &message {
        Message::DesiredSetFrame(DesiredSetFrame { allocs, .. })
        | Message::DesiredSetDelta(DesiredSetDelta { allocs, .. }) => {
            allocs
                .iter()
                .for_each(|alloc| drop(DesiredAlloc::spec(alloc)));
        }
        Message::Report(report) => report
            .statuses
            .iter()
            .for_each(|status| drop(status.decode::<AllocStatus>())),
        Message::Hello(hello) => drop(hello.facts.decode::<NodeFingerprint>()),
        _ => {}
    }
}

/// Decodes an on-disk record. The input is also wrapped with a valid checksum, to reach the code behind that check.
pub fn envelope(data: &[u8]) {
    let opened = codec::open_envelope(data);
    if let Ok((kind, version, payload)) = &opened {
        assert_eq!(codec::envelope_bytes(*kind, *version, payload), data);
    }
    let sealed = codec::envelope_bytes(1, 1, data);
    assert_eq!(codec::open_envelope(&sealed), Ok((1, 1, data)));
    let _ = codec::from_envelope::<ProjectSpec>(1, 1, &sealed);
    assert!(matches!(
        codec::from_envelope::<ProjectSpec>(2, 1, &sealed),
        Err(DecodeError::Unknown {
            kind: 1,
            version: 1
        })
    ));
}

/// Decodes the MessagePack values that envelopes and frames carry.
pub fn msgpack(data: &[u8]) {
    let blob = Blob(data.to_vec());
    if let Ok(workload) = blob.decode::<WorkloadSpec>() {
        let project = ProjectSpec {
            project: name("p"),
            environment: name("e"),
            workloads: [(name("w"), workload.clone())].into(),
        };
        let faults = spec::check(&project);
        if faults.is_empty() {
            let decoded = Blob::encode(&workload)
                .decode::<WorkloadSpec>()
                .expect("a re-encoded spec must decode");
            assert_eq!(decoded, workload);
        }
    }
    if let Ok(status) = blob.decode::<AllocStatus>() {
        let _ = status.reason.as_ref().map(ToString::to_string);
    }
    if let Ok(reason) = blob.decode::<Reason>() {
        let _ = (reason.to_string(), reason.root_cause().code());
    }
    let _ = blob.decode::<NodeFingerprint>();
    let _ = blob.decode::<ProjectSpec>();
}

/// Parses a TOML project file.
pub fn spec_toml(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    for environment in [None, Name::new("prod").ok()] {
        let context = ParseContext {
            environment,
            ..context()
        };
        check_parse_result(spec::parse_toml("optimus.toml", text, &context), Some(text));
    }
}

/// Parses a JSON project file.
pub fn spec_json(data: &[u8]) {
    let Ok(json) = serde_json::from_slice::<serde_json::Value>(data) else {
        return;
    };
    check_parse_result(spec::parse_json(&json, &context()), None);
    // The typed form that the API accepts.
    if let Ok(project) = serde_json::from_value::<ProjectSpec>(json) {
        let faults = spec::check(&project);
        if faults.is_empty() {
            let text =
                serde_json::to_string(&project).expect("a valid spec must serialize to JSON");
            assert_eq!(
                serde_json::from_str::<ProjectSpec>(&text).expect("a serialized spec must parse"),
                project
            );
        }
    }
}

/// Parses user-written names, sizes, durations, core counts and command lines.
pub fn quantities(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(size) = text.parse::<Bytes>() {
        assert_eq!(size.to_string().parse::<Bytes>(), Ok(size));
    }
    if let Ok(span) = text.parse::<Span>() {
        assert_eq!(span.to_string().parse::<Span>(), Ok(span));
    }
    if let Ok(cores) = text.parse::<Millicores>() {
        assert_eq!(cores.to_string().parse::<Millicores>(), Ok(cores));
    }
    if let Ok(name) = Name::new(text) {
        assert_eq!(name.as_str(), text);
    }
    if let Ok(run) = spec::parse_line(text) {
        assert!(!run.argv().is_empty() && !run.argv()[0].is_empty());
    }
}

/// Checks that an accepted spec is valid and round-trips, and that each error has a location and a message.
fn check_parse_result(result: Result<ParsedProject, SpecErrors>, text: Option<&str>) {
    match result {
        Ok(parsed) => {
            assert_eq!(
                spec::check(&parsed.spec),
                [],
                "the parser accepted a spec that fails validation"
            );
            let json = serde_json::to_string(&parsed.spec).expect("a spec must serialize to JSON");
            assert_eq!(
                serde_json::from_str::<ProjectSpec>(&json).expect("a serialized spec must parse"),
                parsed.spec
            );
            let bytes = codec::to_msgpack(&parsed.spec);
            assert_eq!(
                codec::from_msgpack::<ProjectSpec>(&bytes).as_ref(),
                Ok(&parsed.spec)
            );
        }
        Err(errors) => {
            assert!(!errors.errors.is_empty() && errors.errors.len() <= spec::ERRORS_MAX);
            let shown = errors.to_string();
            assert!(shown.starts_with("error[OPT-1001]: "), "{shown}");
            assert!(
                !shown.chars().any(|c| c.is_control() && c != '\n'),
                "{shown:?}"
            );
            for error in &errors.errors {
                assert!(
                    !error.message.is_empty() && error.message.len() < 4096,
                    "{error:?}"
                );
                if let Some(text) = text {
                    let span = error
                        .span
                        .as_ref()
                        .expect("an error in a file must have a source location");
                    assert!(span.start <= text.len(), "{error:?}");
                }
            }
        }
    }
}

fn context() -> ParseContext {
    ParseContext {
        default_project: Some(name("shop")),
        base_dir: "/srv/shop".into(),
        environment: None,
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("the name must be valid")
}

/// Decodes snapshots and log commands. However odd a committed command is, `apply` must not panic.
pub fn stored(data: &[u8]) {
    if let Ok(state) = State::from_bytes(data) {
        assert_eq!(
            State::from_bytes(&state.to_bytes())
                .expect("a re-encoded snapshot must decode")
                .digest(),
            state.digest()
        );
    }
    if let Ok(proposal) = codec::from_msgpack::<Proposal>(data) {
        let mut state = State::default();
        let _ = state.apply(1, proposal.clone());
        let _ = state.apply(1, proposal);
        let _ = state.digest();
    }
}

/// Decodes a join token.
pub fn join_token(data: &[u8]) {
    if let Ok(token) = JoinToken::decode(&String::from_utf8_lossy(data)) {
        let decoded = JoinToken::decode(&token.encode()).expect("a re-encoded token must decode");
        assert_eq!(decoded.encode(), token.encode());
    }
}

/// Decodes the files and messages exchanged between an agent and its runners.
pub fn runner_files(data: &[u8]) {
    if let Ok(start) = StartFile::decode(data) {
        assert_eq!(StartFile::decode(&start.encode()).ok(), Some(start));
    }
    if let Ok(run) = RunRecord::decode(data) {
        assert_eq!(RunRecord::decode(&run.encode()).ok(), Some(run));
    }
    if let Ok(exit) = ExitRecord::decode(data) {
        assert_eq!(ExitRecord::decode(&exit.encode()).ok(), Some(exit));
    }
    let text = String::from_utf8_lossy(data);
    if let Some(request) = Request::decode(&text) {
        assert_eq!(Request::decode(request.encode().trim_end()), Some(request));
    }
    if let Some(status) = Status::decode(&text) {
        assert_eq!(Status::decode(&status.encode()), Some(status));
    }
}
