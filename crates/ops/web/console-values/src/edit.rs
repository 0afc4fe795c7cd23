//! Turns an edited draft back into a value, by putting the stored secrets in place of their placeholders.

use std::ops::Range;

use crate::draft::{PLACEHOLDER_START, Secret};
use crate::mask::Mask;
use crate::value::Value;

/// The number of placeholders in the text of an editor.
pub fn count_placeholders(text: &str) -> usize {
    text.matches(PLACEHOLDER_START).count()
}

/// Returns the value to store after a user has edited the [`Value::editable`] text of `stored`, which is empty for a
/// new key. The result contains the secrets of `stored`, so it must not be shown without masking.
///
/// # Errors
/// A sentence for the user if the result is a value that the console doesn't edit, if a placeholder is damaged, or if a
/// secret would end up in a place where it isn't masked.
pub fn complete_edit(mask: &Mask, key: &[u8], stored: &[u8], text: &str) -> Result<String, &'static str> {
    let old = Value::new(mask, key, stored);
    let secrets = old.draft.iter().flat_map(|draft| &draft.secrets);
    let mut kept: Vec<(usize, &Secret)> = secrets
        .filter_map(|secret| Some((text.find(&secret.placeholder)?, secret)))
        .collect();
    kept.sort_by_key(|(at, _)| *at);
    // A value without secrets may mention a placeholder, for example if it is a copy of this console's documentation.
    let source = String::from_utf8_lossy(stored);
    if count_placeholders(text) > kept.len() && (old.draft.is_some() || !source.contains(PLACEHOLDER_START)) {
        return Err(
            "A placeholder for a masked field has been changed or copied, or its secret is no longer stored. Leave \
             each placeholder as it is, or replace it with a new value.",
        );
    }
    let mut result = String::new();
    let mut restored = Vec::new();
    let mut end = 0;
    for (at, secret) in kept {
        // Two placeholders overlap if they share a quote.
        result += text.get(end..at).ok_or(EXPOSED)?;
        restored.push((result.len()..result.len() + secret.range.len(), &secret.shown));
        result += &source[secret.range.clone()];
        end = at + secret.placeholder.len();
    }
    result += &text[end..];
    let new = Value::new(mask, key, result.as_bytes());
    let is_masked = |(range, shown): &(Range<usize>, &String)| {
        let mut secrets = new.draft.iter().flat_map(|draft| &draft.secrets);
        secrets.any(|secret| secret.range == *range && secret.shown == **shown)
    };
    if !restored.iter().all(is_masked) {
        return Err(EXPOSED);
    }
    new.editable()?;
    Ok(result)
}

const EXPOSED: &str = "This text can't be saved, because a secret would no longer be masked. Check the syntax, and \
    keep each placeholder in a field with a secret name.";
