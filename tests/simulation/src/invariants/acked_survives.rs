//! I1: an acknowledged write survives every fault, with the response that the client received.

use std::collections::BTreeMap;

use optimus_common::ids::RequestId;
use optimus_core::state::{ApplyResult, State};

use super::{Event, Invariant};
use crate::model::Model;

#[derive(Default)]
pub struct AckedSurvives {
    acked: BTreeMap<RequestId, ApplyResult>,
}

impl AckedSurvives {
    fn missing(&self, state: &State) -> Option<String> {
        let lost = self.acked.iter().find(|(id, answer)| {
            state
                .requests
                .get(*id)
                .is_none_or(|stored| stored.result != **answer)
        });
        lost.map(|(id, answer)| {
            format!(
                "request {id} was answered {answer:?}, the state has {:?}",
                state.requests.get(id).map(|a| &a.result)
            )
        })
    }
}

impl Invariant for AckedSurvives {
    fn name(&self) -> &'static str {
        "acknowledged write survives (I1)"
    }

    fn on(&mut self, event: &Event<'_>, _: &Model) -> Result<(), String> {
        match *event {
            Event::Acked { request, answer } => {
                self.acked.insert(request, answer.clone());
                Ok(())
            }
            Event::End(end) => {
                for (server, state) in &end.states {
                    if let Some(message) = self.missing(state) {
                        return Err(format!("on server {server}: {message}"));
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
