//! Puts generated mutants into a source file, behind switches. The original text stays, and the mutants go around it:
//!
//! `a + b` becomes `(match crate::switch(7) { 0 => a + b, 7 => a - b, 8 => a * b, _ => loop {} })`.
//!
//! A second function body for each mutant, as in `switch.rs`, would make the crates several times larger, and would
//! not show whether a test reaches the mutant.

use std::collections::BTreeMap;
use std::ops::Range;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{BinOp, Expr};

use super::list::Mutant;
use crate::mutants::switch::VARIABLE;

/// The environment variable with the file to which a test appends the switches that it reaches.
pub const REACHED_VARIABLE: &str = "MAINSTAY_MUTANTS_REACHED";

/// The bytes around which a switch goes.
#[derive(Clone, PartialEq)]
pub struct Site(Form, Range<usize>);

#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// The statements of a function.
    Body,
    /// The statements of a function that returns `impl Iterator`, which must have one type for all mutants.
    Iterator,
    /// The pattern of a match arm.
    Pattern,
    /// An expression.
    Value,
    /// An `&&` after or before a `let`. No other operator compiles there.
    LetChain,
}

/// The possible sites in a file.
#[derive(Default)]
pub struct Sites {
    /// By the genre of cargo-mutants and the first byte that the mutant replaces.
    sites: BTreeMap<(&'static str, usize), Site>,
    /// The bodies of functions whose result contains an `impl Trait`, such as `Option<impl Iterator>`.
    opaque: Vec<usize>,
}

impl Sites {
    pub fn find(source: &str) -> syn::Result<Sites> {
        let mut sites = Sites::default();
        sites.visit_file(&syn::parse_file(source)?);
        Ok(sites)
    }

    /// The site of a mutant, if it can be switched at run time.
    pub fn of(&self, genre: &str, span: &Range<usize>, replacement: &str) -> Option<Site> {
        let changes_type = self.opaque.contains(&span.start) && replacement.contains("iter::");
        self.sites
            .get(&(genre, span.start))
            .filter(|_| !changes_type)
            .cloned()
    }

    fn add(&mut self, genre: &'static str, replaced: &impl Spanned, form: Form, around: Range<usize>) {
        self.sites
            .entry((genre, bytes(replaced).start))
            .or_insert(Site(form, around));
    }

    fn function(&mut self, signature: &syn::Signature, block: &syn::Block) {
        let (None, Some(first)) = (signature.constness, block.stmts.first()) else {
            return;
        };
        let result = signature.output.span().source_text().unwrap_or_default();
        let form = if result.starts_with("-> impl Iterator") {
            Form::Iterator
        } else {
            Form::Body
        };
        if form == Form::Body && result.contains("impl ") {
            self.opaque.push(bytes(first).start);
        }
        let braces = block.brace_token.span.join().byte_range();
        self.add("FnValue", first, form, braces.start + 1..braces.end - 1);
        self.visit_block(block);
    }

    /// Adds the operators of an expression without parentheses. Another operator can have another precedence, so the site
    /// is the whole expression. It can be smaller below `&&` and `||`, which bind less than the other operators.
    fn operators(&mut self, binary: &syn::ExprBinary, form: Form, around: &Range<usize>) {
        let is_logical = |binary: &syn::ExprBinary| matches!(binary.op, BinOp::And(_) | BinOp::Or(_));
        self.add("BinaryOperator", &binary.op, form, around.clone());
        for operand in [&*binary.left, &*binary.right] {
            match operand {
                Expr::Binary(inner) if is_logical(inner) == is_logical(binary) => {
                    self.operators(inner, form, around)
                }
                other => self.visit_expr(other),
            }
        }
    }
}

impl Visit<'_> for Sites {
    fn visit_item_fn(&mut self, item: &syn::ItemFn) {
        self.function(&item.sig, &item.block);
    }

    fn visit_impl_item_fn(&mut self, item: &syn::ImplItemFn) {
        self.function(&item.sig, &item.block);
    }

    fn visit_trait_item_fn(&mut self, item: &syn::TraitItemFn) {
        if let Some(block) = &item.default {
            self.function(&item.sig, block);
        }
    }

    fn visit_expr_binary(&mut self, binary: &syn::ExprBinary) {
        let form = if has_let(&binary.left) || has_let(&binary.right) {
            Form::LetChain
        } else {
            Form::Value
        };
        self.operators(binary, form, &bytes(binary));
    }

    fn visit_expr_unary(&mut self, unary: &syn::ExprUnary) {
        self.add("UnaryOperator", &unary.op, Form::Value, bytes(unary));
        self.visit_expr(&unary.expr);
    }

    fn visit_expr_struct(&mut self, value: &syn::ExprStruct) {
        for field in value.fields.iter().filter(|_| value.rest.is_some()) {
            self.add("StructField", field, Form::Value, bytes(value));
        }
        visit::visit_expr_struct(self, value);
    }

    fn visit_arm(&mut self, arm: &syn::Arm) {
        match &arm.guard {
            Some((_, guard)) => self.add("MatchArmGuard", guard, Form::Value, bytes(guard)),
            None => self.add("MatchArm", &arm.pat, Form::Pattern, bytes(&arm.pat)),
        }
        visit::visit_arm(self, arm);
    }

    // The compiler evaluates the following, and the length of an array.
    fn visit_item_const(&mut self, _: &syn::ItemConst) {}
    fn visit_item_static(&mut self, _: &syn::ItemStatic) {}
    fn visit_impl_item_const(&mut self, _: &syn::ImplItemConst) {}
    fn visit_variant(&mut self, _: &syn::Variant) {}
    fn visit_type(&mut self, _: &syn::Type) {}
    fn visit_expr_repeat(&mut self, array: &syn::ExprRepeat) {
        self.visit_expr(&array.expr);
    }
}

fn bytes(node: &impl Spanned) -> Range<usize> {
    node.span().byte_range()
}

fn has_let(expr: &Expr) -> bool {
    match expr {
        Expr::Binary(binary) => has_let(&binary.left) || has_let(&binary.right),
        other => matches!(other, Expr::Let(_)),
    }
}

/// The code of a mutant. `None` means a syntax error, which would hide the errors of other mutants from the compiler.
pub fn code(source: &str, mutant: &Mutant) -> Option<String> {
    let Mutant {
        number,
        switch,
        span,
        replacement,
        ..
    } = mutant;
    let Site(form, around) = mutant.site.as_ref()?;
    let is_on = format!("crate::switch({switch}) == {number}");
    let checked = |text: String| syn::parse_str::<Expr>(&text).is_ok().then_some(text);
    Some(match form {
        Form::Body => checked(format!("if {is_on} {{ return {replacement}; }}"))?,
        Form::Iterator => format!(".chain(({is_on}).then(|| {replacement}).into_iter().flatten())"),
        Form::Pattern => format!(" if !({is_on})"),
        Form::Value => {
            let (before, after) = (&source[around.start..span.start], &source[span.end..around.end]);
            format!(
                ", {number} => ({})",
                checked(format!("{before} {replacement} {after}"))?
            )
        }
        Form::LetChain => return None,
    })
}

/// The source with these mutants and their code, and the bytes that the code of each has in it.
pub fn insert<'a>(
    source: &str,
    mutants: &[(&'a Mutant, String)],
) -> (String, Vec<(Range<usize>, &'a Mutant)>) {
    let mut switches: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (mutant, code) in mutants {
        switches
            .entry(mutant.switch)
            .or_default()
            .push((code.clone(), Some(*mutant)));
    }
    let mut insertions = Vec::new();
    for (switch, codes) in switches {
        let Some(Site(form, around)) = codes[0].1.and_then(|mutant| mutant.site.as_ref()) else {
            continue;
        };
        let plain = |text: &str| vec![(text.replace("SWITCH", &format!("crate::switch({switch})")), None)];
        let (opening, closing) = match form {
            Form::Body => (codes, Vec::new()),
            Form::Iterator => (plain("({"), [plain("}).filter(|_| SWITCH == 0)"), codes].concat()),
            Form::Pattern | Form::LetChain => (Vec::new(), codes),
            Form::Value => (
                plain("(match SWITCH { 0 => ("),
                [plain(")"), codes, plain(", _ => loop {} })")].concat(),
            ),
        };
        // At the same byte, the inner site closes first and the outer site opens first.
        insertions.push(((around.end, around.len()), closing));
        insertions.push(((around.start, usize::MAX - around.len()), opening));
    }
    insertions.sort_by_key(|(order, _)| *order);
    let (mut text, mut places, mut copied) = (String::new(), Vec::new(), 0);
    for ((at, _), pieces) in insertions {
        text += &source[copied..at];
        copied = at;
        for (piece, mutant) in pieces {
            places.extend(mutant.map(|mutant| (text.len()..text.len() + piece.len(), mutant)));
            text += &piece;
        }
    }
    (text + &source[copied..], places)
}

/// The function `switch` for the root of a crate. It returns the number of the active mutant of a switch, or 0. The
/// environment names that mutant as `PACKAGE:SWITCH=NUMBER`.
pub fn runtime(package: &str, mutant_count: usize) -> String {
    format!(
        r#"
#[inline(always)]
fn switch(switch: usize) -> u16 {{
    use std::sync::atomic::{{AtomicU16, Ordering::Relaxed}};
    static NUMBERS: [AtomicU16; {mutant_count} + 1] = [const {{ AtomicU16::new(u16::MAX) }}; _];
    #[cold]
    #[inline(never)]
    extern "C" fn first_use(switch: usize) -> u16 {{
        if let Some(path) = std::env::var_os("{REACHED_VARIABLE}") {{
            let mut file = std::fs::File::options().append(true).open(path).unwrap();
            std::io::Write::write_all(&mut file, format!("{package}:{{switch}}\n").as_bytes()).unwrap();
        }}
        let active = std::env::var("{VARIABLE}").unwrap_or_default();
        let number = active.strip_prefix(&format!("{package}:{{switch}}=")).map_or(0, |text| text.parse().unwrap());
        NUMBERS[switch].store(number, Relaxed);
        number
    }}
    match NUMBERS[switch].load(Relaxed) {{
        u16::MAX => first_use(switch),
        number => number,
    }}
}}
"#
    )
}
