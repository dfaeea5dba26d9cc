//! Mechanical mutations of the core crate: finds all possible changes, lets a seed choose some, and
//! inserts the chosen ones.
//!
//! A change flips one comparison, or drops one condition. Tests, macros and constant expressions are
//! left alone. The name of a change is a hash of the seed and of its code, and the lowest names are
//! chosen. So a seed keeps choosing the same changes while the code around them is edited.

use std::{collections::BTreeMap, fmt, fs, io, ops::Range, path::Path};

use syn::{
    BinOp, Expr, Stmt,
    spanned::Spanned as _,
    visit::{self, Visit},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::mutant::SWITCH;

const CORE: &str = "node/core/src";
/// The modules of the core crate in which mutations are made.
const MODULES: [&str; 3] = ["model/versions", "serve", "maintain/gc"];

/// The prefix of the line that a test prints to stderr, followed by a mutation's name, when that mutation
/// would first have changed a result. It is printed only while no mutation is switched on.
pub(super) const REACHED: &str = "would differ: ";

/// One mutation of a boolean expression in the source code: a flipped comparison or a dropped condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The name by which this mutation is switched on at run time.
    pub name: String,
    /// The path of the mutated source file, relative to the workspace root.
    file: String,
    line: usize,
    bytes: Range<usize>,
    /// The source text of the original expression, on one line.
    code: String,
    /// The constant that replaces a dropped condition; none if the change flips a comparison.
    forced: Option<bool>,
}

/// Returns the `count` mutations that `seed` selects, in source order, and the number of all possible
/// mutations.
///
/// # Errors
///
/// If the sources cannot be read or parsed.
pub fn choose(root: &Path, seed: u64, count: usize) -> io::Result<(Vec<Change>, usize)> {
    let mut changes = Vec::new();
    let mut paths: Vec<String> = MODULES.map(|module| format!("{CORE}/{module}")).into();
    while let Some(path) = paths.pop() {
        if root.join(&path).is_dir() {
            for entry in fs::read_dir(root.join(&path))? {
                let name = entry?.file_name();
                if name != "tests" && name != "tests.rs" {
                    paths.push(format!("{path}/{}", name.display()));
                }
            }
        } else {
            let text = fs::read_to_string(root.join(&path))?;
            changes.extend(find(&path, &text, seed).map_err(io::Error::other)?);
        }
    }
    let all = changes.len();
    changes.sort_by(|a, b| a.name.cmp(&b.name));
    changes.truncate(count);
    changes.sort_by(|a, b| (&a.file, a.line).cmp(&(&b.file, b.line)));
    Ok((changes, all))
}

/// Inserts all changes at once, each behind a run-time switch. Returns the new text of each file under
/// `root` that they change.
///
/// # Errors
///
/// If the sources cannot be read.
pub fn mutate(changes: &[Change], root: &Path) -> io::Result<BTreeMap<String, String>> {
    let mut files = BTreeMap::new();
    for Change { file, .. } in changes {
        if !files.contains_key(file) {
            let text = fs::read_to_string(root.join(file))?;
            let own = changes.iter().filter(|change| change.file == *file);
            files.insert(file.clone(), mutated(own, text));
        }
    }
    let lib = format!("{CORE}/lib.rs");
    let text = fs::read_to_string(root.join(&lib))?;
    files.insert(lib, text + &switch());
    Ok(files)
}

/// Returns the source text of the generated function that wraps every mutated expression. At run time, that
/// function alters the expression's value if its mutation is switched on.
fn switch() -> String {
    format!(
        r#"
#[inline(never)]
fn changed(name: &'static str, forced: Option<bool>, value: bool) -> bool {{
    use std::{{collections::BTreeSet, io::Write as _, sync::{{LazyLock, Mutex}}}};
    static ON: LazyLock<String> = LazyLock::new(|| std::env::var({SWITCH:?}).unwrap_or_default());
    static REACHED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let other = forced.unwrap_or(!value);
    if other != value && ON.is_empty() && REACHED.lock().unwrap().insert(name) {{
        writeln!(std::io::stderr(), "{REACHED}{{name}}").unwrap();
    }}
    if *ON == name {{ other }} else {{ value }}
}}
"#
    )
}

/// Wraps each changed expression in a call of the function that `switch` generates. Lines keep their numbers.
fn mutated<'a>(changes: impl Iterator<Item = &'a Change>, mut text: String) -> String {
    let mut insertions = Vec::new();
    for change in changes {
        let call = format!("crate::changed({:?}, {:?}, ", change.name, change.forced);
        insertions.push((change.bytes.start, change.bytes.len(), call));
        insertions.push((change.bytes.end, 0, ")".to_owned()));
    }
    // Insertions are applied from the end of the file, so that the remaining offsets stay valid. At
    // equal offsets, the inner expression comes first, so that the call around the outer one ends up
    // before it.
    insertions.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.cmp(&b.1)));
    for (at, _, insertion) in insertions {
        text.insert_str(at, &insertion);
    }
    text
}

/// Returns all possible mutations of one source file.
fn find(file: &str, text: &str, seed: u64) -> syn::Result<Vec<Change>> {
    let mut finder = Finder(Vec::new());
    finder.visit_file(&syn::parse_file(text)?);
    let mut equals: BTreeMap<String, u32> = BTreeMap::new();
    let changes = finder.0.into_iter().map(|(span, forced)| {
        let words: Vec<&str> = text[span.byte_range()].split_whitespace().collect();
        let code = words.join(" ");
        let what = format!("{file} {code} {forced:?}");
        let number = equals.entry(what.clone()).or_default();
        *number += 1;
        let hash = xxh3_64_with_seed(format!("{what} {number}").as_bytes(), seed);
        Change {
            name: format!("{:08x}", hash >> 32),
            file: file.to_owned(),
            line: span.start().line,
            bytes: span.byte_range(),
            code,
            forced,
        }
    });
    Ok(changes.collect())
}

/// Collects the expressions to change, each with the constant that replaces it; none for a flipped
/// comparison.
struct Finder(Vec<(proc_macro2::Span, Option<bool>)>);

impl Finder {
    /// Adds a mutation that replaces `condition` by the constant `forced`. Skips conditions that bind names
    /// (`if let`), and `&&` or `||` chains, whose operands are mutated one by one.
    fn drop_condition(&mut self, condition: &Expr, forced: bool) {
        let has_parts = matches!(condition, Expr::Binary(it) if neutral(&it.op).is_some());
        if !has_parts && !matches!(condition, Expr::Let(_)) {
            self.0.push((condition.span(), Some(forced)));
        }
    }
}

/// Returns the value with which an operand of `&&` or `||` has no effect.
const fn neutral(op: &BinOp) -> Option<bool> {
    if matches!(op, BinOp::And(_) | BinOp::Or(_)) {
        Some(matches!(op, BinOp::And(_)))
    } else {
        None
    }
}

impl<'ast> Visit<'ast> for Finder {
    fn visit_expr_binary(&mut self, it: &'ast syn::ExprBinary) {
        use BinOp::{Eq, Ge, Gt, Le, Lt, Ne};
        if let Some(neutral) = neutral(&it.op) {
            self.drop_condition(&it.left, neutral);
            self.drop_condition(&it.right, neutral);
        } else if matches!(it.op, Eq(_) | Ne(_) | Lt(_) | Le(_) | Gt(_) | Ge(_)) {
            self.0.push((it.span(), None));
        }
        visit::visit_expr_binary(self, it);
    }

    /// The condition of an `if` that returns early is forced to false. Any other condition is forced to
    /// true.
    fn visit_expr_if(&mut self, it: &'ast syn::ExprIf) {
        let leaves = matches!(
            it.then_branch.stmts.last(),
            Some(Stmt::Expr(
                Expr::Return(_) | Expr::Continue(_) | Expr::Break(_),
                _
            ))
        );
        self.drop_condition(&it.cond, !leaves);
        visit::visit_expr_if(self, it);
    }

    fn visit_pat_guard(&mut self, it: &'ast syn::PatGuard) {
        self.drop_condition(&it.guard, true);
        visit::visit_pat_guard(self, it);
    }

    fn visit_item_fn(&mut self, it: &'ast syn::ItemFn) {
        if it.sig.constness.is_none() {
            visit::visit_item_fn(self, it);
        }
    }

    fn visit_impl_item_fn(&mut self, it: &'ast syn::ImplItemFn) {
        if it.sig.constness.is_none() {
            visit::visit_impl_item_fn(self, it);
        }
    }

    fn visit_item_const(&mut self, _: &'ast syn::ItemConst) {}

    fn visit_item_mod(&mut self, it: &'ast syn::ItemMod) {
        if it.ident != "tests" {
            visit::visit_item_mod(self, it);
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        let file = &self.file;
        let line = self.line;
        let code = &self.code;
        match self.forced {
            None => write!(f, "{name} {file}:{line} `{code}` flipped"),
            Some(forced) => write!(f, "{name} {file}:{line} `{code}` always {forced}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<Change> {
        find("a.rs", text, 1).expect("it is Rust")
    }

    #[test]
    fn comparisons_are_flipped_and_conditions_dropped_outside_of_tests_and_constants() {
        let changes = found(
            "fn f() { if a { return; } if let B = b && (c || d < 1) {} match e { E if g => {} } }
             const fn g() -> bool { 1 < 2 }
             mod tests { fn h() { if i {} } }",
        );
        let changes: Vec<_> = changes.iter().map(|it| (&it.code[..], it.forced)).collect();
        let expected = [
            ("a", Some(false)),
            ("(c || d < 1)", Some(true)),
            ("c", Some(false)),
            ("d < 1", Some(false)),
            ("d < 1", None),
            ("g", Some(true)),
        ];
        assert_eq!(changes, expected);
    }

    #[test]
    fn changes_are_inserted_inside_each_other() {
        let text = "fn f() -> bool { /* é */ (a < 1) == b }";
        let mut changes = found(text);
        changes[0].name = "outer".into();
        changes[1].name = "inner".into();
        assert_eq!(
            mutated(changes.iter(), text.to_owned()),
            "fn f() -> bool { /* é */ crate::changed(\"outer\", None, \
             (crate::changed(\"inner\", None, a < 1)) == b) }"
        );
    }

    #[test]
    fn a_change_keeps_its_name_when_other_code_is_edited() {
        let before = found("fn f() { a < 1; a < 1; }");
        let after = found("fn g() { b < 2; }\nfn f() { a < 1; a < 1; }");
        assert_ne!(before[0].name, before[1].name);
        assert_eq!(before[1].name, after[2].name);
    }
}
