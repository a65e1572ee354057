//! Checks that no command or frame lacks a golden file, and that each command keeps its recorded level.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use optimus_common::codec::{self, DecodeError, FRAME_HEAD};
use optimus_common::protocol::Message;
use optimus_core::state::{
    AccessChange, AlertChange, ArtifactChange, AutoscaleStep, BackupStep, BackupTask, BucketChange,
    BuildStep, Command, CouncilChange, DatabaseChange, DeploymentAction, DeploymentStep,
    GitHostChange, IngressChange, NodeChange, OtlpChange, PairChange, PipelineChange,
    ReceiverChange, RunStep, StageStep, TemplateSourceChange, Transition, UpgradeChange,
    VolumeMoveStep, WebhookChange,
};
use optimus_tests::harness::repo_root;
use serde::Serialize;
use serde::de::{self, DeserializeOwned, Visitor};

use crate::golden::{all_commands, messages};

/// The highest frame version that the search for known frames tries.
const FRAME_VERSION_MAX: u16 = 16;

/// A deserialiser that only records the variant names which a derived `Deserialize` passes to it.
struct VariantNames<'a>(&'a mut &'static [&'static str]);

impl<'de> de::Deserializer<'de> for VariantNames<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("there is no value"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = variants;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

/// Returns the stored names of the variants of `T` that are not among `samples`.
fn missing_variants<'a, T: Serialize + DeserializeOwned + 'a>(
    samples: impl Iterator<Item = &'a T>,
) -> Vec<String> {
    /// The MessagePack marker of a map with one entry, in which a variant with fields is stored.
    const ONE_ENTRY: &[u8] = &[0x81];
    let kind = std::any::type_name::<T>();
    let mut names: &[&str] = &[];
    assert!(T::deserialize(VariantNames(&mut names)).is_err());
    assert!(!names.is_empty(), "{kind} is not an externally tagged enum");
    let samples: Vec<Vec<u8>> = samples.map(codec::to_msgpack).collect();
    let has_sample = |name: &&str| {
        let tag = codec::to_msgpack(name);
        samples.iter().any(|bytes| {
            let bytes = bytes.strip_prefix(ONE_ENTRY).unwrap_or(bytes);
            bytes.starts_with(&tag)
        })
    };
    names
        .iter()
        .filter(|name| !has_sample(name))
        .map(|name| format!("{kind}::{name}"))
        .collect()
}

#[test]
fn every_command_variant_has_a_golden_file() {
    let commands: Vec<Command> = all_commands().map(|(_, command)| command).collect();
    let mut missing = missing_variants(commands.iter());
    // Each line names a nested enum, and selects its values from a command.
    macro_rules! nested {
        ($($kind:ty: $pattern:pat => $values:expr;)+) => {$(
            let samples = commands.iter().filter_map(|command| match command {
                $pattern => Some($values),
                _ => None,
            });
            missing.extend(missing_variants::<$kind>(samples.flatten()));
        )+};
    }
    nested! {
        AccessChange: Command::Access(change) => [change];
        AlertChange: Command::Alerts(change) => [change];
        ArtifactChange: Command::Artifact(change) => [change];
        AutoscaleStep: Command::Autoscale(change) => [&change.step];
        BackupStep: Command::Backup { step, .. } => [step];
        BackupTask: Command::Backup { step: BackupStep::Request { task, .. }, .. } => [task];
        BucketChange: Command::Bucket(change) => [change];
        BuildStep: Command::Build { step, .. } => [step];
        CouncilChange: Command::Council(change) => [change];
        DatabaseChange: Command::Database { change, .. } => [change];
        DeploymentAction: Command::ControlDeployment { action, .. } => [action];
        DeploymentStep: Command::Plan(plan) => &plan.deployments;
        GitHostChange: Command::GitHost { change, .. } => [change];
        IngressChange: Command::Ingress(change) => [change];
        NodeChange: Command::ChangeNode { change, .. } => [change];
        OtlpChange: Command::Otlp(change) => [change];
        PairChange: Command::Database { change: DatabaseChange::Pair { change, .. }, .. } => [change];
        PipelineChange: Command::Pipeline { change, .. } => [change];
        ReceiverChange: Command::Receiver(change) => [change];
        RunStep: Command::RunSteps(steps) => steps;
        StageStep: Command::Pipeline { change: PipelineChange::Stage { step, .. }, .. } => [step];
        TemplateSourceChange: Command::TemplateSource { change, .. } => [change];
        Transition: Command::Database {
            change: DatabaseChange::Pair { change: PairChange::Transition(transition), .. }, ..
        } => [transition];
        UpgradeChange: Command::Database { change: DatabaseChange::Upgrade(change), .. } => [change];
        VolumeMoveStep: Command::MoveVolume { step, .. } => [step];
        WebhookChange: Command::Webhook(change) => [change];
    }
    assert!(missing.is_empty(), "add golden samples of {missing:#?}");
}

#[test]
fn every_frame_has_a_golden_file() {
    let sampled: BTreeSet<(u16, u16)> = messages()
        .iter()
        .map(|(_, message)| {
            let head = message.encode()[..FRAME_HEAD].try_into().unwrap();
            let (kind, version, _) = codec::frame_head(head).unwrap();
            (kind, version)
        })
        .collect();
    let known: BTreeSet<(u16, u16)> = (0..=u16::MAX)
        .flat_map(|kind| (0..=FRAME_VERSION_MAX).map(move |version| (kind, version)))
        .filter(|&(kind, version)| {
            let decoded = Message::decode(kind, version, &[]);
            !matches!(decoded, Err(DecodeError::Unknown { .. }))
        })
        .collect();
    let missing: Vec<_> = known.symmetric_difference(&sampled).collect();
    assert!(
        missing.is_empty(),
        "add golden samples of the frames with these numbers and versions: {missing:?}"
    );
}

#[test]
fn every_golden_file_has_one_sample() {
    let commands: Vec<_> = all_commands().map(|(name, _)| name).collect();
    let frames: Vec<_> = messages().into_iter().map(|(name, _)| name).collect();
    for (dir, names) in [("commands-v1", commands), ("frames-v1", frames)] {
        let mut expected: Vec<_> = names.iter().map(|name| format!("{name}.bin")).collect();
        expected.sort();
        let mut unread: Vec<_> = fs::read_dir(repo_root().join("tests/golden").join(dir))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        unread.retain(|file| !expected.contains(file));
        assert!(unread.is_empty(), "no test reads {unread:?} in {dir}");
        assert!(
            expected.is_sorted_by(|a, b| a < b),
            "a name in {dir} is used twice"
        );
    }
}

/// A lower level would send a command to servers that cannot decode it. With a higher one, a server would refuse an
/// entry of its own log that the previous release applied.
#[test]
fn every_command_keeps_its_level() {
    let path = repo_root().join("tests/golden/command-levels.txt");
    let mut text = fs::read_to_string(&path).unwrap_or_default();
    let recorded: BTreeMap<String, u32> = text
        .lines()
        .map(|line| line.split_once(' ').unwrap())
        .map(|(name, level)| (name.to_owned(), level.parse().unwrap()))
        .collect();
    let mut new_lines = Vec::new();
    for (name, command) in all_commands() {
        match recorded.get(name) {
            Some(level) => assert_eq!(command.level(), *level, "the level of {name} has changed"),
            None => new_lines.push(format!("{name} {}\n", command.level())),
        }
    }
    if new_lines.is_empty() {
        return;
    }
    assert!(
        std::env::var_os("UPDATE_EXPECT").is_some(),
        "{} lacks {new_lines:?}; UPDATE_EXPECT=1 appends them",
        path.display()
    );
    new_lines.sort();
    text.extend(new_lines);
    fs::write(&path, text).unwrap();
}
