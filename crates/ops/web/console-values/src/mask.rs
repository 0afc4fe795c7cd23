//! Decides which parts of a value are secret. The rules are heuristics, mostly based on field and key names, and they
//! err on the side of masking too much. docs/guides/console.md outlines them.

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::compression::{FRAME_MAGIC, GZIP_MAGIC, has_frame_checksum};
use crate::node::Node;
use crate::{key, protobuf, text};

/// The first bytes of a Kubernetes object in CBOR (RFC 8949, section 3.4.6).
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";

/// A name that contains one of these words denotes a secret.
const SECRET_WORDS: [&str; 14] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "privatekey",
    "apikey",
    "accesskey",
    "clientkey",
    "tlskey",
    "signingkey",
    "encryptionkey",
    "credential",
    "authorization",
];
/// A name with one of these endings, such as `secretName`, refers to a secret without containing it.
const HARMLESS_ENDINGS: [&str; 8] = [
    "name",
    "namespace",
    "ref",
    "file",
    "path",
    "mode",
    "ttl",
    "seconds",
];
/// The fields allowed in a Kubernetes reference to a secret. Every reference has at least one of the first three.
const REFERENCE_FIELDS: [&str; 10] = [
    "name",
    "secretName",
    "path",
    "namespace",
    "key",
    "items",
    "optional",
    "defaultMode",
    "audience",
    "expirationSeconds",
];
/// The only fields of a Secret and of its metadata that are shown.
const PUBLIC_FIELDS: [&str; 14] = [
    "apiVersion",
    "kind",
    "type",
    "immutable",
    "name",
    "generateName",
    "namespace",
    "uid",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "finalizers",
    "labels",
    "ownerReferences",
];

/// The characters that may stand between a name and the punctuation around it.
const PADDING: [char; 7] = ['"', '\'', '\\', ' ', '\t', '\r', '\n'];

/// The built-in rules for secrets, and those that the operator adds.
#[derive(Clone, Debug, Default)]
pub struct Mask {
    prefixes: Vec<String>,
    fields: Vec<String>,
}

impl Mask {
    /// Extends the built-in rules to mask all values under `prefixes`, and all fields named in `fields`. Field names
    /// are compared without regard to case or punctuation.
    pub fn new(prefixes: &[String], fields: &[String]) -> Mask {
        Mask {
            prefixes: prefixes.to_vec(),
            fields: fields
                .iter()
                .map(|name| letters(name))
                .filter(|name| !name.is_empty())
                .collect(),
        }
    }

    /// Whether this key's entire value is masked, regardless of its content.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        key::has_secret_name(key)
            || self
                .prefixes
                .iter()
                .any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    /// The rules for one value.
    pub(crate) fn rules(&self, key: &[u8], is_kubernetes: bool) -> Rules<'_> {
        let mut segments = key.split(|byte| *byte == b'/');
        Rules {
            mask: self,
            is_kubernetes,
            is_apisix: !is_kubernetes
                && segments.any(|segment| matches!(segment, b"ssl" | b"ssls" | b"consumers")),
            is_embedded: false,
        }
    }
}

/// The rules for one value.
#[derive(Clone, Copy)]
pub(crate) struct Rules<'a> {
    mask: &'a Mask,
    is_kubernetes: bool,
    /// Whether the key belongs to APISIX, which stores private keys and API keys in fields that are simply called
    /// `key`. We can't rely on the key's root prefix to recognize APISIX, because that prefix is configurable.
    is_apisix: bool,
    /// Whether this document was parsed from a string inside another document.
    is_embedded: bool,
}

impl Rules<'_> {
    /// Whether the name of a key says that its value is a secret.
    pub(crate) fn is_secret_key(self, key: &[u8]) -> bool {
        // For Kubernetes objects only the resource type matters, since a name or namespace says nothing about the
        // content.
        let is_object = self.is_kubernetes && key::title(key).is_some();
        match key::below_root(key).filter(|_| is_object) {
            Some(path) => path.starts_with("secrets/"),
            None => {
                let key = String::from_utf8_lossy(key);
                key.starts_with("/openshift.io/oauth/")
                    || key.split('/').any(|part| self.is_secret_name(part))
            }
        }
    }

    fn is_secret_name(self, name: &str) -> bool {
        // In the name of a Kubernetes annotation or label, ignore the domain before the slash.
        let short = name
            .rsplit('/')
            .next()
            .filter(|_| self.is_kubernetes)
            .unwrap_or(name);
        let plain = letters(short);
        SECRET_WORDS.iter().any(|word| plain.contains(word))
            && !HARMLESS_ENDINGS.iter().any(|ending| plain.ends_with(ending))
            || ends_with_pass(short) && !matches!(plain.as_str(), "proxypass" | "bypass")
            || self.is_apisix && matches!(plain.as_str(), "key" | "keys")
            || self
                .mask
                .fields
                .iter()
                .any(|field| *field == plain || *field == letters(name))
    }

    /// Masks the secrets of a document.
    pub(crate) fn apply(self, node: &mut Node) {
        if is_kubernetes_secret(node) {
            mask_secret(node);
        }
        match node {
            Node::Map(fields) if fields.iter().any(|field| self.secret_start(&field.0).is_some()) => {
                node.mask()
            }
            Node::Map(fields) => self.apply_to_fields(fields),
            Node::List(items) => {
                let mut follows_flag = false;
                for item in items {
                    let is_flag = matches!(item, Node::Text(text)
                        if text.starts_with('-') && !text.contains('=') && self.is_secret_name(text));
                    match std::mem::replace(&mut follows_flag, is_flag) {
                        true if !is_switch(item) => item.mask(),
                        _ => self.apply(item),
                    }
                }
            }
            Node::Text(text) => {
                if let Some(start) = self.secret_start_in_string(text) {
                    *node = Node::masked(&text[..start], &text.as_bytes()[start..]);
                }
            }
            _ => {}
        }
    }

    fn apply_to_fields(self, fields: &mut [(String, Node)]) {
        // Detect name-value pairs, such as environment variables. In protobuf without a schema, a map entry is such a
        // pair with the fields "1" and "2".
        let is_secret_pair = fields.iter().any(|(name, node)| {
            ["name", "key", "1"]
                .iter()
                .any(|known| name.eq_ignore_ascii_case(known))
                && matches!(node, Node::Text(text) if self.is_secret_name(text))
        });
        for (name, node) in fields {
            let is_secret = self.is_secret_name(name)
                || is_secret_pair && (name.eq_ignore_ascii_case("value") || name == "2");
            // Exempt image names, or `external-secrets:1.0` would look like a secret name followed by its value.
            let is_image = name == "image" && matches!(node, Node::Text(text) if text::is_name(text));
            if is_secret && has_content(node) && !(self.is_kubernetes && is_reference(node)) {
                node.mask();
            } else if !is_image {
                self.apply(node);
            }
        }
    }

    /// Like [`Rules::secret_start`], but a string that holds JSON is checked by its fields.
    fn secret_start_in_string(self, text: &str) -> Option<usize> {
        if !self.is_embedded
            && text.starts_with(['{', '['])
            && let Some(mut inner) = Node::from_json(text.as_bytes())
        {
            Rules {
                is_embedded: true,
                ..self
            }
            .apply(&mut inner);
            return (inner.masked_count() > 0).then_some(0);
        }
        self.secret_start(text)
    }

    /// The offset at which the first secret in free-form text may start. Without knowing the syntax we can't tell where
    /// it ends, so callers mask everything from there on.
    pub(crate) fn secret_start(self, text: &str) -> Option<usize> {
        let may_be_object = text.contains("apiVersion") || text.contains("kind");
        if may_be_object && words(text).any(|(word, _)| matches!(word, "Secret" | "SecretList")) {
            return Some(0);
        }
        let assignment = [self.assignment(text, may_be_object), self.pair(text)]
            .into_iter()
            .flatten()
            .min();
        // If the value may be a YAML alias (`*name`), the secret is at an earlier anchor (`&name`), so mask from there.
        let anchor = assignment
            .filter(|start| text[*start..].contains('*'))
            .and_then(|_| text.find('&'));
        let private_key = text.find("PRIVATE KEY").map(|at| {
            // If there is no BEGIN marker just before these words, they may be part of the END line, which comes after
            // the key. In that case, mask the whole text.
            let header = text[..at].rfind("-----BEGIN").filter(|begin| at - begin < 32);
            header.unwrap_or(0)
        });
        let starts = [assignment, anchor, private_key, url_password(text)];
        starts
            .into_iter()
            .flatten()
            .min()
            .filter(|start| *start < text.len())
    }

    /// The offset of the first value that follows a secret name.
    fn assignment(self, text: &str, may_be_object: bool) -> Option<usize> {
        let mut last = "";
        words(text).find_map(|(word, end)| {
            let previous = std::mem::replace(&mut last, word);
            let before = &text[..end - word.len()];
            let after = &text[end..];
            let is_name = self.is_secret_name(word)
                || word.eq_ignore_ascii_case("key")
                    && before
                        .strip_suffix(' ')
                        .is_some_and(|before| before.ends_with(previous))
                    && self.is_secret_name(&format!("{previous}{word}"));
            let value = if is_name {
                assigned(after).or_else(|| argument(before, word, after))
            } else {
                assigned(after).filter(|_| {
                    word.eq_ignore_ascii_case("value") && self.is_secret_name(previous)
                        || may_be_object && matches!(word, "data" | "stringData")
                })
            };
            // A switch such as `reset_password=true` is no secret, so go on to the next assignment.
            let is_switch = |value: &&str| {
                let line_end = value.bytes().take(16).position(|byte| byte == b'\n');
                is_boolean(value[..line_end.unwrap_or(value.len())].trim_matches(PADDING))
            };
            Some(text.len() - value.filter(|value| !is_switch(value))?.len())
        })
    }

    /// The offset of the first `value` field whose sibling `name` or `key` field holds a secret name. The two fields
    /// may come in either order.
    fn pair(self, text: &str) -> Option<usize> {
        let mut value = None;
        let mut expects_name = false;
        let mut is_secret = false;
        words(text).find_map(|(word, end)| {
            is_secret |= std::mem::take(&mut expects_name) && self.is_secret_name(word);
            if let Some(rest) = assigned(&text[end..]) {
                if word.eq_ignore_ascii_case("value") {
                    value = Some(text.len() - rest.len());
                } else if word.eq_ignore_ascii_case("name") || word.eq_ignore_ascii_case("key") {
                    expects_name = true;
                    let before = &text[..end - word.len()];
                    // A new list item or object starts here, so forget the fields of the previous one.
                    if before.ends_with("- ") || before.trim_end_matches(PADDING).ends_with('{') {
                        (value, is_secret) = (None, false);
                    }
                }
            }
            value.filter(|_| is_secret)
        })
    }

    /// Whether bytes of an unknown format show any sign of a secret.
    pub(crate) fn suspects(self, bytes: &[u8]) -> bool {
        let text = String::from_utf8_lossy(bytes);
        let plain = letters(&text);
        let has = |magic: &&[u8]| bytes.windows(magic.len()).any(|window| window == *magic);
        self.is_apisix
            || [
                protobuf::MAGIC,
                CBOR_MAGIC,
                GZIP_MAGIC,
                FRAME_MAGIC,
                b"apiVersion",
            ]
            .iter()
            .any(has)
            || has_frame_checksum(bytes)
            || SECRET_WORDS.iter().any(|word| plain.contains(word))
            || self.mask.fields.iter().any(|field| plain.contains(field))
            || self.secret_start(&text).is_some()
    }
}

/// The letters and digits of a name, in lower case.
fn letters(name: &str) -> String {
    name.chars()
        .filter(|c| c.is_alphanumeric())
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

/// The words of a text, each with the offset of its end.
fn words(text: &str) -> impl Iterator<Item = (&str, usize)> {
    let is_separator = |c: char| !c.is_alphanumeric() && !matches!(c, '_' | '-' | '.');
    let mut offset = 0;
    text.split_inclusive(is_separator).filter_map(move |piece| {
        let word = piece.trim_end_matches(is_separator);
        let end = offset + word.len();
        offset += piece.len();
        (!word.is_empty()).then_some((word, end))
    })
}

/// Whether the last word of a name is `pass` or `pwd`, as in `DB_PASS` and `dbPass`. Redis's `requirepass` counts too.
fn ends_with_pass(name: &str) -> bool {
    ["pass", "pwd", "requirepass"].iter().any(|word| {
        let parts = name.split_at_checked(name.len().saturating_sub(word.len()));
        parts.is_some_and(|(before, last)| {
            let continues_word = match last.starts_with(char::is_uppercase) {
                true => before.ends_with(char::is_uppercase) && last.ends_with(char::is_uppercase),
                false => before.ends_with(char::is_alphabetic),
            };
            last.eq_ignore_ascii_case(word) && !continues_word
        })
    })
}

/// Takes the text that follows a name. If that text assigns a value to the name, returns the text from the value on.
fn assigned(after: &str) -> Option<&str> {
    let value = after
        .trim_start_matches(PADDING)
        .strip_prefix([':', '=', '>', ']'])?;
    Some(value.trim_start_matches(' '))
}

/// Recognizes a name that is given a value without an assignment operator, and returns the text after the name. The
/// forms are `-name X`, `<name a="b">X`, `f('name', X)` and a line such as `password X`.
fn argument<'a>(before: &str, name: &str, after: &'a str) -> Option<&'a str> {
    let rest = after.trim_start_matches(PADDING);
    let is_flag =
        name.starts_with("--") || name.starts_with('-') && (before.is_empty() || before.ends_with(PADDING));
    let is_call = before.trim_end_matches(PADDING).ends_with('(')
        && after.starts_with(PADDING)
        && rest.starts_with(',');
    // Recognize a line of the form `password X`. We do this only for names that mean a password, because ordinary
    // messages often start with our other secret words, as in "secret not found".
    let is_directive = matches!(
        before.trim_end_matches([' ', '\t']).chars().next_back(),
        None | Some('\n')
    ) && after.starts_with([' ', '\t'])
        && (ends_with_pass(name) || letters(name).contains("passw"));
    (is_flag || is_call || is_directive || before.ends_with('<')).then_some(rest)
}

/// The offset of the password in the first `scheme://user:password@host`. JSON may have `\/` for a slash.
fn url_password(text: &str) -> Option<usize> {
    let mut end = 0;
    text.split_inclusive([' ', '\n', '"']).find_map(|piece| {
        end += piece.len();
        let (head, _) = piece.rsplit_once('@')?;
        let head_end = end - piece.len() + head.len();
        head.match_indices(':').find_map(|(at, _)| {
            let rest = head[at + 1..].trim_start_matches('\\').strip_prefix('/')?;
            let rest = rest.trim_start_matches('\\').strip_prefix('/')?;
            let authority = rest.split('/').next()?;
            let (user, password) = authority.split_once(':')?;
            // A URL's password may contain a slash, so the `@` can come after a slash. But `host:5000/image@digest` has
            // the same shape and no password. We therefore report no password if the text before the slash looks like a
            // host and a port.
            let is_host = authority.len() < rest.len()
                && !password.contains('@')
                && (user.starts_with('[') || password.trim_end_matches('\\').parse::<u16>().is_ok());
            (!is_host).then_some(head_end - rest.len() + user.len() + 1)
        })
    })
}

/// Whether a text is `true` or `false`. Feature flags often have names such as `password-reset`, but two possible
/// values make no secret.
pub(crate) fn is_boolean(text: &str) -> bool {
    let text = text.trim();
    text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false")
}

fn is_switch(node: &Node) -> bool {
    matches!(node, Node::Bool(_)) || matches!(node, Node::Text(text) if is_boolean(text))
}

/// Whether any part of a node could be a secret.
fn has_content(node: &Node) -> bool {
    // In a map of booleans, the names may be the secrets, as in a set of tokens.
    let is_filled =
        |node: &Node| matches!(node, Node::Number(_)) || matches!(node, Node::Text(text) if !text.is_empty());
    !is_switch(node) && node.count(is_filled) > 0
}

fn is_reference(node: &Node) -> bool {
    if let Node::List(items) = node {
        return items.iter().all(is_reference);
    }
    REFERENCE_FIELDS[..3].iter().any(|name| node.get(name).is_some())
        && node
            .fields()
            .iter()
            .all(|field| REFERENCE_FIELDS.contains(&field.0.as_str()))
}

/// Whether a node is a Kubernetes Secret, or could be a Secret whose `kind` field is damaged.
pub(crate) fn is_kubernetes_secret(node: &Node) -> bool {
    let may_be_secret = node.text_of("apiVersion") == Some("v1")
        && !matches!(node.text_of("kind"), Some("ConfigMap" | "RangeAllocation"));
    node.fields()
        .iter()
        .any(|(name, value)| match (name.as_str(), value) {
            ("kind", Node::Text(kind)) => kind == "Secret" || kind == "SecretList",
            (name, _) => may_be_secret && matches!(name, "data" | "stringData"),
        })
}

/// Masks everything in a Secret except its public fields. Annotations are masked too, because kubectl and other tools
/// copy the data into them.
fn mask_secret(node: &mut Node) {
    if !node.fields().iter().all(|field| text::is_name(&field.0)) {
        return node.mask();
    }
    let Node::Map(fields) = node else {
        return node.mask();
    };
    for (name, node) in fields {
        match (name.as_str(), node) {
            ("metadata", node) => mask_secret(node),
            ("data" | "stringData" | "annotations", Node::Map(entries))
                if entries.iter().all(|entry| text::is_name(&entry.0)) =>
            {
                for (_, entry) in entries {
                    if let Node::Text(text) = entry
                        && name == "data"
                        && let Ok(secret) = BASE64_STANDARD.decode(text)
                    {
                        *entry = Node::masked("", &secret);
                    }
                    entry.mask();
                }
            }
            (name, node) if PUBLIC_FIELDS.contains(&name) && has_only_names(node) => {}
            (_, node) => node.mask(),
        }
    }
}

fn has_only_names(node: &Node) -> bool {
    match node {
        Node::Text(text) => text::is_name(text),
        Node::List(items) => items.iter().all(has_only_names),
        other => other
            .fields()
            .iter()
            .all(|(name, node)| text::is_name(name) && has_only_names(node)),
    }
}
