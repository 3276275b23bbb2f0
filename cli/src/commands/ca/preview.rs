//! The output of `ca rotate --dry-run`.

use bulkhead_proto::wire::{RotationEffect, RotationPreview};
use serde::Serialize;

use crate::output::{lines, table};

pub(super) fn format_text(preview: &RotationPreview) -> String {
    let mut rows = Vec::new();
    for (kind, effects) in [
        ("node", &preview.nodes),
        ("user", &preview.users),
        ("join token", &preview.join_tokens),
        ("backup", &preview.backups),
    ] {
        for found in effects {
            let action = if found.needs_action { "yes" } else { "-" };
            let cells = [kind, found.name.as_str(), action, found.effect.as_str()];
            rows.push(Vec::from(cells.map(str::to_owned)));
        }
    }
    let heading = format!(
        "Nothing was changed. The cluster would rotate to {}.",
        preview.new_root
    );
    lines(&[heading]) + "\n" + &table(&["KIND", "NAME", "NEEDS ACTION", "EFFECT"], rows)
}

/// What a rotation would affect.
#[derive(Serialize)]
pub(super) struct PreviewJson<'a> {
    dry_run: bool,
    new_root: &'a str,
    nodes: Vec<EffectJson<'a>>,
    users: Vec<EffectJson<'a>>,
    join_tokens: Vec<EffectJson<'a>>,
    backups: Vec<EffectJson<'a>>,
}

#[derive(Serialize)]
struct EffectJson<'a> {
    name: &'a str,
    needs_action: bool,
    effect: &'a str,
}

pub(super) fn json(preview: &RotationPreview) -> PreviewJson<'_> {
    PreviewJson {
        dry_run: true,
        new_root: &preview.new_root,
        nodes: effects_json(&preview.nodes),
        users: effects_json(&preview.users),
        join_tokens: effects_json(&preview.join_tokens),
        backups: effects_json(&preview.backups),
    }
}

fn effects_json(effects: &[RotationEffect]) -> Vec<EffectJson<'_>> {
    effects
        .iter()
        .map(|found| EffectJson {
            name: &found.name,
            needs_action: found.needs_action,
            effect: &found.effect,
        })
        .collect()
}
