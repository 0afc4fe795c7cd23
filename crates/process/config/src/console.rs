//! The settings of the web console. etcd has none of them.

/// The flags that begin with `--console`.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)] // Each field without a comment is the flag with the prefix `console-`: see `table`.
pub struct ConsoleSettings {
    /// `--console`.
    pub mode: ConsoleMode,
    pub reveal: bool,
    pub metrics: bool,
    pub label: String,
    pub mask_prefixes: Vec<String>,
    pub mask_fields: Vec<String>,
    pub insecure_sign_in: bool,
}

/// The value of `--console`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsoleMode {
    /// The member serves no console.
    Off,
    /// The console changes nothing.
    #[default]
    ReadOnly,
    /// Users may switch editing on.
    ReadWrite,
}
