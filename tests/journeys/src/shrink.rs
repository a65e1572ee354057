//! Reduces a failing script to a short one that fails in the same way.

use crate::action::{Action, Deploy};
use crate::model::Flaw;

/// Removes and simplifies actions for as long as `fails` holds.
pub fn shrink(script: Vec<Action>, mut fails: impl FnMut(&[Action]) -> bool) -> Vec<Action> {
    let mut script = remove_steps(script, &mut fails);
    for index in 0..script.len() {
        while let Some(simpler) = simpler_scripts(&script, index).find(|script| fails(script)) {
            script = simpler;
        }
    }
    script
}

/// Removes steps for as long as `fails` holds.
pub fn remove_steps<T: Clone>(mut script: Vec<T>, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    for length in [8, 4, 2, 1, 1] {
        let mut start = 0;
        while start + length <= script.len() {
            let shorter = [&script[..start], &script[start + length..]].concat();
            if fails(&shorter) {
                script = shorter;
            } else {
                start += length;
            }
        }
    }
    script
}

fn simpler_scripts(script: &[Action], index: usize) -> impl Iterator<Item = Vec<Action>> + use<> {
    let variants = match &script[index] {
        Action::Deploy(deploy) => simpler_deploys(deploy),
        _ => Vec::new(),
    };
    let script = script.to_vec();
    variants.into_iter().map(move |deploy| {
        let mut simpler = script.clone();
        simpler[index] = Action::Deploy(deploy);
        simpler
    })
}

fn simpler_deploys(deploy: &Deploy) -> Vec<Deploy> {
    let mut variants = vec![
        Deploy {
            login: false,
            ..deploy.clone()
        },
        Deploy {
            canary: false,
            ..deploy.clone()
        },
        Deploy {
            no_wait: false,
            ..deploy.clone()
        },
    ];
    for index in (0..deploy.parts.len()).rev() {
        let mut fewer = deploy.clone();
        fewer.parts.remove(index);
        let mut sound = deploy.clone();
        sound.parts[index].1 = Flaw::None;
        variants.extend([fewer, sound]);
    }
    variants.retain(|variant| variant != deploy && !variant.parts.is_empty());
    variants
}
