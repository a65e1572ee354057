//! Tests of file and wire formats, project detection and the workspace layout. They start no
//! server and do not need root.
#![allow(clippy::unwrap_used)]

mod bad_specs;
mod detection;
mod doc_links;
mod fuzz_corpus;
mod golden;
mod golden_changes;
mod golden_coverage;
mod golden_pipelines;
mod good_specs;
mod layout;
mod replay;
