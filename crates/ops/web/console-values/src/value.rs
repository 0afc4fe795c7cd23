//! Recognizes the format of a value, and applies the mask before any part of it can be read.

use serde::Serialize;
use types::Revision;
use x509_parser::pem::Pem;

use crate::compression::{Compression, FRAME_MAGIC, decompress};
use crate::draft::{Draft, Syntax};
use crate::mask::{Mask, is_boolean, is_kubernetes_secret};
use crate::node::Node;
use crate::{key, protobuf, text, yaml};

/// The size limit for values that we show. It also applies after decompression. For comparison, requests are limited to
/// 1.5 MiB by default, and Kubernetes compresses no object above 1,472 KiB.
const DECODED_BYTES_MAX: usize = 2 << 20;
/// The limit on the estimated size of a value's displayed text, which indentation and escapes can make several times
/// larger than the value. The limit leaves room for the hex dump of any value that we decode.
const RENDERED_BYTES_MAX: usize = HEX_DUMP_FACTOR * DECODED_BYTES_MAX;
const HEX_DUMP_FACTOR: usize = 5;
/// The length of [`Value::preview`].
const PREVIEW_CHARS: usize = 120;
/// If a value holds several certificates, we describe at most this many.
const CERTIFICATES_MAX: usize = 200;

/// A decoded value whose secrets are masked.
pub struct Value {
    format: Format,
    /// The fields of a document, or the masked form of any other value.
    pub(crate) tree: Option<Node>,
    /// The bytes after decompression. `None` if any part is masked.
    pub(crate) source: Option<Vec<u8>>,
    /// The text for an editor, if parts of the value are masked and the other parts can be edited.
    pub(crate) draft: Option<Draft>,
    /// `metadata.managedFields`, which kubectl does not print.
    pub(crate) managed_fields: Option<Node>,
    note: Option<&'static str>,
    compression: Option<Compression>,
    is_kubernetes: bool,
    cost: usize,
}

/// The form in which a value is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// A Kubernetes object in protobuf or JSON, shown as YAML.
    Kubernetes,
    /// A JSON object or array.
    Json,
    /// A YAML map or list.
    Yaml,
    /// Any other text.
    Text,
    /// X.509 certificates in PEM.
    Certificate,
    /// An object that Kubernetes has encrypted.
    Encrypted,
    /// Any other bytes, shown in hex.
    Binary,
    /// A value that is masked as a whole.
    Hidden,
    /// No bytes.
    Empty,
}

impl Value {
    /// Decodes the value of a key and masks its secrets.
    pub fn new(mask: &Mask, key: &[u8], bytes: &[u8]) -> Value {
        let mut value = Value::recognize(key, bytes);
        if let Err(why) = value.apply(mask, key) {
            value.hide(bytes, why);
        }
        value.limit_text(bytes);
        value.detach_managed_fields();
        value
    }

    /// Decodes a value without any mask. The caller must have checked that the user may see secrets.
    pub fn revealed(key: &[u8], bytes: &[u8]) -> Value {
        let mut value = Value::recognize(key, bytes);
        value.limit_text(bytes);
        value.detach_managed_fields();
        value
    }

    /// Adds `resourceVersion` to a Kubernetes object. The API server doesn't store this field, but derives it from the
    /// key's mod revision.
    pub fn with_revision(mut self, revision: Revision) -> Value {
        if let Some(metadata) = self.metadata() {
            metadata.retain(|field| field.0 != "resourceVersion");
            let at = metadata.partition_point(|field| field.0.as_str() < "resourceVersion");
            metadata.insert(
                at,
                ("resourceVersion".to_string(), Node::Text(revision.to_string())),
            );
        }
        self
    }

    /// The form of [`Value::text`].
    pub fn format(&self) -> Format {
        self.format
    }

    /// The format in words, such as "Kubernetes Pod (v1)".
    pub fn label(&self) -> String {
        let field = |name| self.field(&[name]).unwrap_or_default();
        let label = match self.format {
            Format::Kubernetes => &format!("Kubernetes {} ({})", field("kind"), field("apiVersion")),
            Format::Json => "JSON",
            Format::Yaml => "YAML",
            Format::Text => "Text",
            Format::Certificate => "Certificate",
            Format::Encrypted => "Encrypted by Kubernetes",
            Format::Binary => "Binary",
            Format::Hidden => "Masked",
            Format::Empty => "Empty",
        };
        match self.compression {
            Some(Compression::Gzip) => format!("{label}, gzip"),
            Some(Compression::Kubernetes) => format!("{label}, compressed"),
            None => label.to_owned(),
        }
    }

    /// A sentence for the user that explains why the value is shown in an unusual way, if it is.
    pub fn note(&self) -> Option<&'static str> {
        self.note
    }

    /// The number of masked parts.
    pub fn masked_count(&self) -> usize {
        self.tree.as_ref().map_or(0, Node::masked_count)
    }

    /// Whether the key or the value belongs to a Kubernetes API server.
    pub fn is_kubernetes(&self) -> bool {
        self.is_kubernetes
    }

    /// The work that this value took, for the caller's budget: the bytes read and decompressed, or the size of the
    /// displayed text if that is larger.
    pub fn cost(&self) -> usize {
        self.cost
    }

    /// The value for display. Deceptive characters are escaped.
    pub fn text(&self) -> String {
        let source = self.source.as_deref().map(String::from_utf8_lossy);
        text::visible(&match (self.format, &self.tree, source) {
            (Format::Binary, ..) => return text::hex_dump(self.source.as_deref().unwrap_or_default()),
            (_, Some(Node::Masked(masked)), _) => masked.shown.clone(),
            (Format::Json, Some(tree), source) => {
                let pretty = serde_json::to_string_pretty(tree).unwrap_or_default();
                // The parser rounds very long numbers, so show the source if pretty-printing changed more than
                // whitespace.
                let squeeze = |text: &str| text.split_whitespace().collect::<String>();
                source
                    .filter(|source| squeeze(source) != squeeze(&pretty))
                    .map_or(pretty, Into::into)
            }
            (Format::Certificate, Some(tree), Some(source)) => format!("{}\n{source}", yaml::render(tree)),
            (Format::Yaml, _, Some(source)) => source.into(),
            (_, Some(tree), _) => yaml::render(tree),
            (_, None, source) => source.unwrap_or_default().into(),
        })
    }

    /// The start of the value on a single line, for a list of keys. `None` if the format has no useful short form.
    pub fn preview(&self) -> Option<String> {
        let text = match self.format {
            Format::Json | Format::Yaml | Format::Text | Format::Hidden | Format::Empty => self.text(),
            _ => return None,
        };
        let lines: Vec<&str> = text.lines().map(str::trim).take(PREVIEW_CHARS).collect();
        Some(text::shorten(&lines.join(" "), PREVIEW_CHARS))
    }

    /// The text that searches run against. For a binary value this is the bytes read as text, because a hex dump would
    /// split words across lines.
    pub fn searchable_text(&self) -> String {
        match (self.format, &self.source) {
            (Format::Binary, Some(bytes)) => String::from_utf8_lossy(bytes).into(),
            _ => self.text(),
        }
    }

    /// The string or number at `path` in a document, shortened for display. Returns `None` if it is missing or masked.
    pub fn field(&self, path: &[&str]) -> Option<String> {
        match path
            .iter()
            .try_fold(self.tree.as_ref()?, |node, name| node.get(name))?
        {
            Node::Text(text) => Some(text::shorten(text, 200)),
            Node::Number(number) => Some(number.to_string()),
            _ => None,
        }
    }

    /// The fields of a document as JSON, in which a masked part is its placeholder. `None` for any other value.
    pub fn document(&self) -> Option<serde_json::Value> {
        if !matches!(self.format, Format::Kubernetes | Format::Json | Format::Yaml) {
            return None;
        }
        serde_json::to_value(self.tree.as_ref()?)
            .ok()
            .filter(serde_json::Value::is_object)
    }

    /// The program that has probably written a Kubernetes object: the reporter of an Event, the holder of a Lease, or
    /// the newest manager in `managedFields`. `None` if the object names none, or if the name is masked.
    pub fn writer(&self) -> Option<String> {
        let object = self.tree.as_ref().filter(|_| self.format == Format::Kubernetes)?;
        let paths: &[&[&str]] = match object.text_of("kind")? {
            "Event" => &[
                &["reportingComponent"],
                &["reportingController"],
                &["source", "component"],
            ],
            "Lease" => &[&["spec", "holderIdentity"]],
            _ => &[],
        };
        let manager = match &self.managed_fields {
            // The times are all in UTC, so comparing them as strings gives the right order.
            Some(Node::List(entries)) => entries.iter().max_by_key(|entry| entry.text_of("time")),
            _ => None,
        };
        let manager = manager.and_then(|entry| Some(text::shorten(entry.text_of("manager")?, 200)));
        let named = paths.iter().filter_map(|path| self.field(path));
        named.chain(manager).find(|name| !name.is_empty())
    }

    /// The text for an editor, or a sentence on why the value cannot be edited. This is the exact stored text, except
    /// that it has placeholders for masked fields. Pass the edited text to [`crate::complete_edit`].
    pub fn editable(&self) -> Result<&str, &'static str> {
        if self.is_kubernetes {
            return Err("Change Kubernetes objects with kubectl, so that the API server checks them.");
        }
        let draft = self.draft.as_ref().map(|draft| draft.text.as_bytes());
        let source = self.source.as_deref().or(draft).ok_or(
            "The console can't separate the secrets in this value from the rest, so it can't edit it. Use etcdctl put.",
        )?;
        // A text field of a browser drops carriage returns, and does not show the other escaped characters.
        let text = text::as_text(source)
            .filter(|text| self.compression.is_none() && !text.contains(text::needs_escape));
        text.ok_or("The console does not edit binary values or invisible characters. Use etcdctl put.")
    }

    fn recognize(key: &[u8], stored: &[u8]) -> Value {
        let mut inflated = Vec::new();
        let compression = decompress(stored, DECODED_BYTES_MAX, &mut inflated);
        let bytes = if compression.is_some() { &inflated } else { stored };
        let mut value = Value {
            format: Format::Binary,
            tree: None,
            source: None,
            draft: None,
            managed_fields: None,
            note: None,
            compression,
            // A frame that we can't read stays binary, and `apply` masks all binary values of Kubernetes.
            is_kubernetes: key::title(key).is_some()
                || stored.starts_with(FRAME_MAGIC)
                || bytes.starts_with(protobuf::MAGIC),
            cost: stored.len() + inflated.len(),
        };
        if bytes.len() > DECODED_BYTES_MAX {
            value.hide(
                stored,
                "The console does not decode more than 2 MiB. Use etcdctl get.",
            );
            return value;
        }
        (value.format, value.tree) = if let Some((object, is_known)) = protobuf::decode(bytes) {
            value.note = (!is_known).then_some(UNKNOWN_KIND);
            (Format::Kubernetes, Some(object))
        } else if let Some(header) = encryption_header(bytes) {
            (Format::Encrypted, Some(header))
        } else {
            text::as_text(bytes).map_or((Format::Binary, None), |text| parse_text(key, text))
        };
        value.is_kubernetes |= matches!(value.format, Format::Kubernetes | Format::Encrypted);
        if value.format == Format::Kubernetes && value.note.is_none() {
            value.tree.iter_mut().for_each(Node::sort);
        }
        value.source = Some(bytes.to_vec());
        value
    }

    /// Masks the secret parts. An error says why the whole value has to be masked.
    fn apply(&mut self, mask: &Mask, key: &[u8]) -> Result<(), &'static str> {
        let Some(source) = self.source.take() else {
            return Ok(());
        };
        let is_object = self.format == Format::Kubernetes;
        let rules = mask.rules(key, is_object);
        if mask.covers(key) {
            return Err("The member masks all values with this prefix.");
        }
        let is_secret = is_object && self.tree.as_ref().is_some_and(is_kubernetes_secret);
        let is_switch = str::from_utf8(&source).is_ok_and(is_boolean);
        if rules.is_secret_key(key) && !is_secret && self.format != Format::Encrypted && !is_switch {
            return Err("The name of the key says that the value is a secret.");
        }
        // An unknown kind in the core API group could be a Secret whose `kind` field is damaged.
        let is_doubtful = self.note == Some(UNKNOWN_KIND)
            && !self
                .field(&["apiVersion"])
                .is_some_and(|version| version.contains('.'));
        if is_doubtful || self.format == Format::Binary && (self.is_kubernetes || rules.suspects(&source)) {
            return Err("The value cannot be decoded, and it may contain a secret.");
        }
        self.tree.iter_mut().for_each(|tree| rules.apply(tree));
        // These formats are displayed from their source, which can hold secrets that the tree lacks, for example in
        // comments.
        if matches!(self.format, Format::Text | Format::Yaml | Format::Certificate)
            && self.masked_count() == 0
        {
            let text = String::from_utf8_lossy(&source);
            if let Some(start) = rules.secret_start(&text) {
                self.format = Format::Text;
                self.tree = Some(Node::masked(&text[..start], &source[start..]));
                self.note = Some("The text is masked from its first secret to its end.");
            }
        }
        if self.masked_count() == 0 {
            self.source = Some(source);
        } else if let (Some(tree), Ok(source)) = (&self.tree, str::from_utf8(&source)) {
            self.draft = match self.format {
                Format::Json => Draft::new(Syntax::Json, source, tree),
                Format::Yaml => Draft::new(Syntax::Yaml, source, tree),
                _ => None,
            };
        }
        Ok(())
    }

    /// Adds the size of the displayed text to this value's cost, and hides the value if that text would be too large.
    fn limit_text(&mut self, stored: &[u8]) {
        let source = self.source.as_deref().unwrap_or_default();
        let of_source = match self.format {
            Format::Binary => HEX_DUMP_FACTOR * source.len(),
            Format::Kubernetes | Format::Encrypted => 0,
            _ => text::escaped_bytes(&String::from_utf8_lossy(source)),
        };
        let rendered = of_source.max(self.tree.as_ref().map_or(0, |tree| tree.rendered_bytes(0)));
        self.cost = self.cost.max(rendered);
        if rendered > RENDERED_BYTES_MAX {
            self.hide(
                stored,
                "The text of this value is too large for the console. Use etcdctl get.",
            );
        }
    }

    fn hide(&mut self, bytes: &[u8], why: &'static str) {
        self.format = Format::Hidden;
        self.tree = Some(Node::masked("", bytes));
        (self.source, self.draft) = (None, None);
        self.note = Some(why);
    }

    fn metadata(&mut self) -> Option<&mut Vec<(String, Node)>> {
        match self.tree.as_mut()?.get_mut("metadata")? {
            Node::Map(fields) if self.format == Format::Kubernetes => Some(fields),
            _ => None,
        }
    }

    fn detach_managed_fields(&mut self) {
        self.managed_fields = self.metadata().and_then(|metadata| {
            let at = metadata.iter().position(|field| field.0 == "managedFields")?;
            Some(metadata.remove(at).1)
        });
    }
}

const UNKNOWN_KIND: &str = "The console does not know this kind, and shows the numbers of its fields.";

fn parse_text(key: &[u8], text: &str) -> (Format, Option<Node>) {
    let parsed = if text.is_empty() {
        return (Format::Empty, None);
    } else if text.trim_start().starts_with(['{', '[']) {
        Node::from_json(text.as_bytes()).map(|tree| {
            let has_kind = tree.text_of("apiVersion").and(tree.text_of("kind")).is_some();
            let has_uid = tree
                .get("metadata")
                .and_then(|metadata| metadata.get("uid"))
                .is_some();
            let is_object = has_kind && (has_uid || key::below_root(key).is_some());
            (
                if is_object {
                    Format::Kubernetes
                } else {
                    Format::Json
                },
                tree,
            )
        })
    } else if text.starts_with("-----BEGIN CERTIFICATE-----") {
        certificates(text).map(|tree| (Format::Certificate, tree))
    } else if text.trim().contains('\n') {
        yaml::parse(text).map(|tree| (Format::Yaml, tree))
    } else {
        None
    };
    parsed.map_or((Format::Text, None), |(format, tree)| (format, Some(tree)))
}

/// Reads `k8s:enc:PROVIDER:VERSION:KEY-NAME:` (Kubernetes: apiserver/pkg/server/options/encryptionconfig).
fn encryption_header(bytes: &[u8]) -> Option<Node> {
    let mut parts = bytes.strip_prefix(b"k8s:enc:")?.splitn(4, |byte| *byte == b':');
    let mut fields = Vec::new();
    for name in ["provider", "version", "keyName"] {
        let part = text::as_text(parts.next()?).filter(|part| text::is_name(part))?;
        fields.push((name.to_string(), Node::Text(part.to_string())));
    }
    fields.push(("ciphertext".to_string(), Node::masked("", parts.next()?)));
    Some(Node::Map(fields))
}

/// Describes each certificate in a PEM text. Returns `None` if it finds a block that is not a certificate.
fn certificates(text: &str) -> Option<Node> {
    let described = Pem::iter_from_buffer(text.as_bytes())
        .take(CERTIFICATES_MAX)
        .map(|block| {
            let block = block.ok()?;
            let certificate = block.parse_x509().ok()?;
            let fields = [
                ("subject", certificate.subject().to_string()),
                ("issuer", certificate.issuer().to_string()),
                (
                    "notBefore",
                    text::timestamp(certificate.validity().not_before.timestamp())?,
                ),
                (
                    "notAfter",
                    text::timestamp(certificate.validity().not_after.timestamp())?,
                ),
                ("serial", certificate.raw_serial_as_string()),
            ];
            Some(Node::Map(
                fields
                    .map(|(name, text)| (name.to_string(), Node::Text(text)))
                    .into(),
            ))
        });
    described.collect::<Option<_>>().map(Node::List)
}
