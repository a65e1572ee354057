//! Tests of the checker on known valid, known invalid and generated histories.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

fn op(client: u32, call: u64, end: impl Into<Option<u64>>, kind: OpKind) -> Op {
    Op {
        client,
        key: "x".to_owned(),
        call,
        end: end.into(),
        kind,
    }
}

fn write(client: u32, call: u64, end: impl Into<Option<u64>>, value: u64) -> Op {
    op(client, call, end, OpKind::Write(value))
}

fn read(client: u32, call: u64, end: impl Into<Option<u64>>, value: impl Into<Value>) -> Op {
    op(client, call, end, OpKind::Read(value.into()))
}

fn cas(
    client: u32,
    call: u64,
    end: impl Into<Option<u64>>,
    expected: u64,
    new: u64,
    done: bool,
) -> Op {
    op(
        client,
        call,
        end,
        OpKind::CompareAndSet {
            expected: Some(expected),
            new,
            done,
        },
    )
}

#[track_caller]
fn expect_linearizable(history: &[Op]) {
    if let Err(violation) = check(history) {
        panic!("a linearizable history was rejected: {violation}");
    }
}

/// Asserts that the history is not linearizable, and returns the counterexample.
#[track_caller]
fn expect_violation(history: &[Op]) -> Vec<Op> {
    match check(history) {
        Err(Violation::NotLinearizable { operations, .. }) => operations,
        other => panic!("expected a violation, got {other:?}"),
    }
}

#[test]
fn empty_and_sequential_histories_pass() {
    expect_linearizable(&[]);
    expect_linearizable(&[
        read(1, 0, 1, None),
        write(1, 2, 3, 1),
        read(2, 4, 5, 1),
        write(2, 6, 7, 2),
        read(1, 8, 9, 2),
    ]);
}

#[test]
fn concurrent_operations_may_take_effect_in_any_order() {
    let writes = [write(1, 0, 10, 1), write(2, 0, 10, 2)];
    for last in [1, 2] {
        let mut history = writes.to_vec();
        history.push(read(3, 11, 12, last));
        expect_linearizable(&history);
    }
    // A read during a write may see either value.
    expect_linearizable(&[
        write(1, 0, 1, 1),
        write(1, 2, 10, 2),
        read(2, 3, 4, 1),
        read(2, 5, 6, 2),
    ]);
    // Operations that share a timestamp are concurrent.
    expect_linearizable(&[write(1, 0, 5, 1), read(2, 5, 6, None)]);
}

#[test]
fn stale_read_fails_with_a_minimal_counterexample() {
    let mut history = vec![write(1, 0, 1, 1), write(1, 2, 3, 2), read(2, 4, 5, 1)];
    for n in 0..50 {
        history.push(write(3, 10 + n * 4, 11 + n * 4, 100 + n));
        history.push(read(4, 12 + n * 4, 13 + n * 4, 100 + n));
    }
    assert_eq!(
        expect_violation(&history),
        [write(1, 0, 1, 1), write(1, 2, 3, 2), read(2, 4, 5, 1)]
    );
}

#[test]
fn lost_write_fails() {
    assert_eq!(
        expect_violation(&[write(1, 0, 1, 1), read(2, 2, 3, None)]).len(),
        2
    );
}

#[test]
fn split_brain_fails() {
    // Two leaders acknowledge writes, and each serves reads from its own state.
    let history = [
        write(1, 0, 1, 1),
        write(2, 2, 3, 2),
        read(3, 4, 5, 1),
        read(4, 4, 5, 2),
        read(3, 6, 7, 1),
        read(4, 6, 7, 2),
    ];
    let counterexample = expect_violation(&history);
    assert!(counterexample.len() <= 3, "{counterexample:?}");
}

#[test]
fn reading_a_value_never_written_fails() {
    assert_eq!(
        expect_violation(&[write(1, 0, 1, 1), read(2, 2, 3, 7), read(2, 4, 5, 1)]),
        [read(2, 2, 3, 7)]
    );
}

#[test]
fn reading_a_value_before_its_write_fails() {
    assert_eq!(
        expect_violation(&[read(2, 0, 1, 7), write(1, 2, 3, 7)]),
        [read(2, 0, 1, 7)]
    );
}

#[test]
fn non_monotonic_reads_fail_even_during_the_write() {
    let history = [
        write(1, 0, 1, 1),
        write(1, 2, 100, 2),
        read(2, 10, 11, 2),
        read(3, 20, 21, 1),
    ];
    assert_eq!(expect_violation(&history).len(), 4);
    let unknown = [
        write(1, 0, 1, 1),
        write(1, 2, None, 2),
        read(2, 10, 11, 2),
        read(3, 20, 21, 1),
    ];
    assert_eq!(expect_violation(&unknown).len(), 4);
}

#[test]
fn unknown_write_may_apply_late_or_never_but_not_twice() {
    expect_linearizable(&[
        write(1, 0, 1, 1),
        write(1, 2, None, 2),
        read(2, 10, 11, 1),
        read(2, 20, 21, 1),
    ]);
    expect_linearizable(&[
        write(1, 0, 1, 1),
        write(1, 2, None, 2),
        read(2, 10, 11, 1),
        read(2, 20, 21, 2),
    ]);
    expect_linearizable(&[read(1, 0, None, 99), write(1, 1, 2, 1)]);
    let applied_twice = [
        write(1, 0, None, 2),
        read(2, 3, 4, 2),
        write(3, 5, 6, 3),
        read(2, 7, 8, 3),
        read(2, 9, 10, 2),
    ];
    assert!(!expect_violation(&applied_twice).is_empty());
}

#[test]
fn compare_and_set_is_exclusive_and_its_failure_is_observable() {
    expect_linearizable(&[
        write(1, 0, 1, 1),
        cas(1, 2, 9, 1, 2, true),
        cas(2, 2, 9, 1, 3, false),
        read(1, 10, 11, 2),
    ]);
    assert_eq!(
        expect_violation(&[
            write(1, 0, 1, 1),
            cas(1, 2, 9, 1, 2, true),
            cas(2, 2, 9, 1, 3, true)
        ])
        .len(),
        3
    );
    assert_eq!(
        expect_violation(&[write(1, 0, 1, 1), cas(1, 2, 3, 1, 2, false)]).len(),
        2
    );
    // A failed compare-and-set can be the only evidence that a write of unknown outcome took effect.
    expect_linearizable(&[
        write(1, 0, 1, 1),
        write(2, 2, None, 5),
        cas(1, 3, 4, 1, 2, false),
    ]);
    expect_linearizable(&[
        write(1, 0, 1, 1),
        cas(2, 2, None, 1, 5, true),
        cas(1, 3, 4, 1, 2, false),
    ]);
}

#[test]
fn keys_are_checked_separately_and_the_failing_key_is_named() {
    let mut history = vec![write(1, 0, 1, 1), read(1, 2, 3, 1)];
    history.extend([write(1, 4, 5, 9), read(1, 6, 7, 1)].map(|op| Op {
        key: "y".to_owned(),
        ..op
    }));
    match check(&history) {
        Err(violation @ Violation::NotLinearizable { .. }) => {
            let text = violation.to_string();
            assert!(text.contains("on y") && !text.contains(" x:"), "{text}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn operation_that_ends_before_it_starts_is_malformed() {
    assert!(matches!(
        check(&[write(1, 5, 4, 1)]),
        Err(Violation::Malformed { .. })
    ));
}

#[test]
fn unobserved_timeouts_do_not_slow_the_search() {
    let mut history = Vec::new();
    for n in 0..2_000u64 {
        history.push(write(n as u32, n * 10, None, 1_000_000 + n));
        history.push(write(1, n * 10 + 1, n * 10 + 2, n));
        history.push(read(2, n * 10 + 3, n * 10 + 4, n));
    }
    expect_linearizable(&history);
}

#[test]
fn search_that_hits_the_step_limit_is_undecided() {
    // Forty observed writes of unknown outcome, then an impossible read: every subset is a separate configuration.
    let mut history: Vec<Op> = (0..40).map(|n| write(n as u32, 0, None, n)).collect();
    for n in 0..40 {
        history.push(read(100 + n as u32, 1, 1_000, n));
        history.push(read(200 + n as u32, 1, 1_000, n));
    }
    history.push(read(300, 2_000, 2_001, 77));
    assert_eq!(search::search(&history, 10_000), search::Outcome::Undecided);
}

/// One generated operation: its client, its kind, and how far its call and end lie from the moment it takes effect.
#[derive(Clone, Debug)]
struct GeneratedOp {
    client: u32,
    what: u8,
    before: u64,
    after: u64,
    lost: bool,
}

fn choice() -> impl Strategy<Value = GeneratedOp> {
    (
        0..6u32,
        0..10u8,
        0..40u64,
        0..40u64,
        proptest::bool::weighted(0.05),
    )
        .prop_map(|(client, what, before, after, lost)| GeneratedOp {
            client,
            what,
            before,
            after,
            lost,
        })
}

/// Applies the choices to a real register, `SPACING` apart, and returns the history that clients would record.
fn generate(choices: &[GeneratedOp]) -> Vec<Op> {
    const SPACING: u64 = 10;
    let mut state: Value = None;
    let mut free = [0u64; 6];
    let mut history = Vec::new();
    for (n, choice) in choices.iter().enumerate() {
        let at = 100 + n as u64 * SPACING;
        let GeneratedOp {
            client,
            what,
            before,
            after,
            lost,
        } = choice.clone();
        let value = n as u64;
        let call = at.saturating_sub(before).max(free[client as usize]);
        if call > at {
            continue; // This client is still waiting for a response.
        }
        let kind = match what {
            0..=3 => OpKind::Write(value),
            4..=7 => OpKind::Read(state),
            8 => OpKind::CompareAndSet {
                expected: state,
                new: value,
                done: true,
            },
            _ => OpKind::CompareAndSet {
                expected: Some(u64::MAX),
                new: value,
                done: false,
            },
        };
        let end = (!lost).then_some(at + after);
        free[client as usize] = at + after + 1;
        if let OpKind::Write(value)
        | OpKind::CompareAndSet {
            new: value,
            done: true,
            ..
        } = kind
        {
            state = Some(value);
        }
        history.push(op(client, call, end, kind));
    }
    history
}

proptest! {
    #[test]
    fn property_histories_of_a_real_register_are_accepted(choices in proptest::collection::vec(choice(), 0..150)) {
        let history = generate(&choices);
        prop_assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn property_reading_an_overwritten_value_is_rejected(choices in proptest::collection::vec(choice(), 20..120), pick in any::<usize>()) {
        let mut history = generate(&choices);
        let last = history.iter().map(|op| op.end.unwrap_or(op.call)).max().unwrap_or(0);
        // Append an acknowledged write after everything else, then a read of an older value.
        let olds: Vec<u64> = history.iter().filter_map(Op::written_value).collect();
        prop_assume!(!olds.is_empty());
        let old = olds[pick % olds.len()];
        // Complete all pending operations first, so that none can take effect after the new write.
        history.iter_mut().for_each(|op| op.end = op.end.or(Some(last.max(op.call))));
        history.extend([write(7, last + 1, last + 2, 5_000), read(8, last + 3, last + 4, old)]);
        let counterexample = expect_violation(&history);
        prop_assert!(counterexample.iter().any(|op| op.client == 8) && check(&counterexample).is_err(), "{counterexample:?}");
    }

    #[test]
    fn property_counterexample_fails_on_its_own(choices in proptest::collection::vec(choice(), 20..80), pick in any::<usize>(), other in any::<usize>()) {
        // Give one read the result of another. That is often still valid; if not, the counterexample must be short.
        let mut history = generate(&choices);
        let reads: Vec<usize> = (0..history.len()).filter(|n| matches!(history[*n].kind, OpKind::Read(_))).collect();
        prop_assume!(reads.len() > 1);
        history[reads[pick % reads.len()]].kind = history[reads[other % reads.len()]].kind.clone();
        if let Err(violation) = check(&history) {
            let Violation::NotLinearizable { operations, .. } = violation else { panic!("{violation}") };
            prop_assert!(check(&operations).is_err());
            prop_assert!(operations.len() <= 12, "the counterexample has {} operations", operations.len());
        }
    }

    #[test]
    fn property_search_agrees_with_brute_force(choices in proptest::collection::vec(choice(), 1..8), mutate in any::<usize>(), to in 0..8u64) {
        let mut history = generate(&choices);
        if !history.is_empty() {
            let n = mutate % history.len();
            if let OpKind::Read(seen) = &mut history[n].kind {
                *seen = Some(to);
            }
        }
        prop_assert_eq!(check(&history).is_ok(), any_order(&history, &mut vec![false; history.len()], None));
    }
}

/// A brute-force check that follows the definition of linearizability.
fn any_order(ops: &[Op], done: &mut Vec<bool>, state: Value) -> bool {
    if (0..ops.len()).all(|n| done[n] || ops[n].end.is_none()) {
        return true;
    }
    let first_end = (0..ops.len())
        .filter(|n| !done[*n])
        .filter_map(|n| ops[n].end)
        .min()
        .unwrap_or(u64::MAX);
    (0..ops.len()).any(|n| {
        if done[n] || ops[n].call > first_end {
            return false;
        }
        let after = match ops[n].end {
            None if matches!(ops[n].kind, OpKind::Read(_)) => Some(state),
            _ => ops[n].step(state),
        };
        let Some(after) = after else { return false };
        done[n] = true;
        let found = any_order(ops, done, after);
        done[n] = false;
        found
    })
}
