//! `quorate explain`: shows where a key lives, and what each replica holds.

use quorate_client::Client;
use quorate_view::{
    data::ExplainView,
    quoting::{format_field_conflicts, format_key_and_sort},
    text_formats::format_value,
};
use quorate_wire::{AgreementReport, Explanation, Name, RoundReport};

use super::key_args::{KeyArgs, Target};
use crate::{
    failure::Failure,
    terminal::{input::ArgumentEncoding, output::CommandOutput},
};

/// Show where a key lives and what each replica holds.
#[derive(Debug, clap::Args)]
pub(crate) struct ExplainArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: ArgumentEncoding,
}

impl ExplainArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let Target { bucket, name, has_sort } = self.target.decode(&self.encoding)?;
        let reply = if has_sort {
            client.admin().explain_item(bucket, &name.key, &name.sort).await?
        } else {
            client.admin().explain(bucket, &name.key).await?
        };
        out.print(ExplainView::new(bucket, &name, &reply), || format_explanation(&name, &reply))
    }
}

fn format_explanation(key: &Name, reply: &Explanation) -> Vec<String> {
    let key = format_key_and_sort(key);
    let token = reply.token;
    let partition = reply.partition;
    let mut lines = vec![format!("key {key}   token 0x{token:016x}   partition {partition}")];
    for (number, replica) in (1..).zip(&reply.replicas) {
        let versions = match (replica.versions.len(), &replica.agreement) {
            (_, Some(agreement)) => paxos_state_text(agreement),
            (0, None) => String::new(),
            (1, None) => format!("1 version    {}", version_vector_text(&replica.clock)),
            (many, None) => format!(
                "{:<12} {}",
                format!("{many} versions"),
                version_vector_text(&replica.clock)
            ),
        };
        let line = format!(
            "  {number} {:<8} {:<8} {:<8} {versions}",
            replica.node, "primary", replica.state,
        );
        lines.push(line.trim_end().to_owned());
        // The response includes values only for documents and counters.
        let values = replica.versions.iter().filter_map(|version| version.value.as_deref());
        let conflicts = replica.versions.iter().flat_map(format_field_conflicts);
        lines.extend(values.map(format_value).chain(conflicts).map(|text| format!("      {text}")));
    }
    for hint in &reply.hints {
        let clock = version_vector_text(&hint.clock);
        lines.push(format!("  hint on {} for {} {clock}", hint.holder, hint.owner));
    }
    if !reply.fallbacks.is_empty() {
        lines.push(format!("  fallbacks {}", reply.fallbacks.join(", ")));
    }
    lines
}

fn paxos_state_text(agreement: &AgreementReport) -> String {
    let round =
        |round: &RoundReport| format!("round {}.{} of {}", round.epoch, round.number, round.node);
    let mut text = format!("version {} from {}", agreement.version, round(&agreement.round));
    if !agreement.accepted {
        text.push_str(", a copy that does not count towards a majority");
    }
    if agreement.promised != agreement.round {
        text = format!("{text}; promised {}", round(&agreement.promised));
    }
    text
}

/// Formats a version vector. The first characters of an actor's id suffice to tell actors apart.
fn version_vector_text(clock: &[(String, u64)]) -> String {
    let entries = clock.iter().map(|(actor, count)| match actor.split_once(':') {
        Some((id, epoch)) => format!("{}:{epoch}:{count}", id.get(..8).unwrap_or(id)),
        None => format!("{actor}:{count}"),
    });
    let entries: Vec<String> = entries.collect();
    match entries.as_slice() {
        [] => String::new(),
        some => format!("clock {}", some.join(" ")),
    }
}
