//! Builds a YAML document from the events of the parser. The library's own loader refuses a key that appears twice,
//! whereas etcd takes its last value, and tools that append overrides to a configuration file rely on that.

use std::collections::BTreeMap;

use yaml_rust2::parser::{Event, EventReceiver, Parser};
use yaml_rust2::scanner::TScalarStyle;
use yaml_rust2::{ScanError, Yaml};

/// Returns the first document of a text, or `None` if it has none.
pub fn first_document(text: &str) -> Result<Option<Yaml>, ScanError> {
    let mut builder = Builder::default();
    Parser::new_from_str(text).load(&mut builder, false)?;
    Ok(builder.document)
}

#[derive(Default)]
struct Builder {
    /// The stack of lists and maps that are still being parsed, with the innermost last.
    open: Vec<Collection>,
    anchors: BTreeMap<usize, Yaml>,
    document: Option<Yaml>,
}

struct Collection {
    /// In a map, keys and values alternate.
    items: Vec<Yaml>,
    anchor: usize,
}

impl Builder {
    /// Adds a finished value to the document. `anchor` is the ID of the value's YAML anchor, or 0 if it has none.
    fn add(&mut self, value: Yaml, anchor: usize) {
        if anchor > 0 {
            self.anchors.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            Some(collection) => collection.items.push(value),
            None => self.document = Some(value),
        }
    }
}

impl EventReceiver for Builder {
    fn on_event(&mut self, event: Event) {
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_text = style != TScalarStyle::Plain || tag.is_some_and(|tag| tag.suffix == "str");
                let value = match text.as_str() {
                    _ if is_text => Yaml::String(text),
                    "Null" | "NULL" => Yaml::Null,
                    plain => Yaml::from_str(plain),
                };
                self.add(value, anchor);
            }
            Event::Alias(anchor) => self.add(self.anchors.get(&anchor).cloned().unwrap_or(Yaml::BadValue), 0),
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                self.open.push(Collection {
                    items: Vec::new(),
                    anchor,
                });
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(Collection { items, anchor }) = self.open.pop() else {
                    return;
                };
                let value = match event {
                    Event::SequenceEnd => Yaml::Array(items),
                    _ => {
                        let mut items = items.into_iter();
                        Yaml::Hash(std::iter::from_fn(|| items.next().zip(items.next())).collect())
                    }
                };
                self.add(value, anchor);
            }
            _ => {}
        }
    }
}
