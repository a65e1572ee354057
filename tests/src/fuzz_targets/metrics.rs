//! The fuzz target for the metrics that workloads expose.

use std::collections::HashSet;

use optimus_common::exposition::{Family, ParseError, Parser, SIZE_MAX, Suffix};

/// Low enough for a short input to exceed.
const SERIES_MAX: u32 = 16;
/// A workload that could set these labels could impersonate another one.
const SOURCE_LABELS: [&str; 9] = [
    "node",
    "project",
    "environment",
    "workload",
    "replica",
    "release",
    "allocation",
    "job",
    "instance",
];

/// Parses the Prometheus text format.
pub fn exposition(data: &[u8]) {
    let parsed = parse(data, usize::MAX);
    // Compare as text, because a sample may be NaN, which equals nothing.
    let expected = format!("{parsed:?}");
    for chunk_size in [1, 7] {
        assert_eq!(
            format!("{:?}", parse(data, chunk_size)),
            expected,
            "chunks of {chunk_size} bytes change the result"
        );
    }
    let Ok(families) = parsed else { return };
    assert!(families.iter().map(Family::size).sum::<usize>() <= SIZE_MAX);
    assert!(families.is_sorted_by(|a, b| a.name < b.name));
    let mut series = HashSet::new();
    for family in &families {
        assert!(!family.samples.is_empty(), "{family:?}");
        for sample in &family.samples {
            let name = format!("{}{}", family.name, sample.suffix.as_str());
            assert!(
                !name.starts_with("optimus_") && name != "up",
                "the name {name} is reserved"
            );
            assert!(
                sample.suffix == Suffix::None || family.kind.suffixes().contains(&sample.suffix),
                "{family:?}"
            );
            assert!(
                sample.labels.iter().is_sorted_by(|a, b| a.0 < b.0),
                "{sample:?}"
            );
            for (label, value) in sample.labels.iter() {
                assert!(
                    !SOURCE_LABELS.contains(&label)
                        && !label.starts_with("__")
                        && !value.is_empty(),
                    "{sample:?}"
                );
            }
            assert!(
                series.insert((name, &sample.labels)),
                "a series is repeated: {family:?}"
            );
        }
    }
    assert!(series.len() <= SERIES_MAX as usize);
}

fn parse(data: &[u8], chunk_size: usize) -> Result<Vec<Family>, ParseError> {
    let mut parser = Parser::new(SERIES_MAX);
    for chunk in data.chunks(chunk_size) {
        parser.feed(chunk)?;
    }
    parser.finish()
}
