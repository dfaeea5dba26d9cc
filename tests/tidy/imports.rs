//! Finds circular imports between the files of a crate, and imports from a higher layer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

/// A module's path, without the crate.
type Module = Vec<String>;

/// Returns the modules that each file of a crate imports.
fn import_graph(source: &Path) -> BTreeMap<Module, BTreeSet<Module>> {
    let mut texts = BTreeMap::new();
    collect(source, &mut Vec::new(), &mut texts);
    assert!(!texts.is_empty(), "{} has sources", source.display());
    let known: BTreeSet<&Module> = texts.keys().collect();
    texts.iter().map(|(module, text)| (module.clone(), imports(module, text, &known))).collect()
}

/// Returns the imports from a higher layer. `layers` lists the children of the module `parent`,
/// lowest first. An empty `parent` is the root of the crate.
pub(crate) fn layer_violations(source: &Path, parent: &[&str], layers: &[&str]) -> Vec<String> {
    let depth = parent.len();
    let is_inside = |module: &Module| module.len() > depth && module[..depth] == *parent;
    let height = |module: &Module| {
        let found = layers.iter().position(|layer| *layer == module[depth]);
        found.unwrap_or_else(|| panic!("{} is in no layer", module.join("/")))
    };
    let mut found = Vec::new();
    for (file, imports) in import_graph(source) {
        for import in imports.iter().filter(|_| is_inside(&file)) {
            if !is_inside(import) || height(&file) < height(import) {
                found.push(format!("{} imports {}", file.join("/"), import.join("/")));
            }
        }
    }
    found
}

/// Returns the largest set of files in which each imports every other one, directly or indirectly.
pub(crate) fn largest_cycle(source: &Path) -> Vec<String> {
    let imports = import_graph(source);
    let reach: BTreeMap<&Module, BTreeSet<&Module>> =
        imports.keys().map(|module| (module, reachable(module, &imports))).collect();
    let cycles = reach.iter().map(|(module, reached)| {
        let mutual = reached.iter().filter(|other| reach[**other].contains(*module));
        mutual.map(|module| module.join("/")).collect::<Vec<_>>()
    });
    cycles.max_by_key(Vec::len).unwrap_or_default()
}

fn reachable<'a>(
    from: &Module,
    imports: &'a BTreeMap<Module, BTreeSet<Module>>,
) -> BTreeSet<&'a Module> {
    let mut reached = BTreeSet::new();
    let mut open: Vec<&Module> = imports[from].iter().collect();
    while let Some(module) = open.pop() {
        if reached.insert(module) {
            open.extend(&imports[module]);
        }
    }
    reached
}

fn collect(dir: &Path, at: &mut Module, found: &mut BTreeMap<Module, String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        if name == "tests" {
            continue;
        }
        at.push(name.clone());
        if path.is_dir() {
            collect(&path, at, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let mut module = at.clone();
            if ["mod", "lib", "main"].contains(&name.as_str()) {
                module.pop();
            }
            let text = fs::read_to_string(&path).unwrap();
            let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            let code = code.collect::<Vec<_>>().join("\n");
            // A visibility such as `pub(in crate::x)` is not an import, so hide its path.
            let code = code.replace("pub(in crate::", "pub(in ");
            // Hide indented `use super::` lines: in an inline module, `super` is the same file, so they
            // import no other file.
            found.insert(module, code.replace("    use super::", "    use inner::"));
        }
        at.pop();
    }
}

/// Returns the modules that a module names in its `use` declarations, or by a path from `crate`.
fn imports(module: &Module, text: &str, known: &BTreeSet<&Module>) -> BTreeSet<Module> {
    let mut found = BTreeSet::new();
    let uses = text.split("use ").skip(1).filter_map(|rest| rest.split(';').next());
    let ends = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    let paths = text.split(ends).filter(|word| word.starts_with("crate::") && !word.ends_with(':'));
    for path in uses.chain(paths).flat_map(|tree| flatten_use_tree(&[], tree)) {
        let mut target: Module = match path.first().map(String::as_str) {
            Some("crate") => path[1..].to_vec(),
            Some("self") => [module, &path[1..]].concat(),
            Some("super") => {
                let ups = path.iter().take_while(|part| *part == "super").count();
                let base = &module[..module.len().saturating_sub(ups)];
                [base, &path[ups..]].concat()
            }
            _ => [module, &path[..]].concat(),
        };
        while !target.is_empty() && !known.contains(&target) {
            target.pop();
        }
        if !target.is_empty() && target != *module {
            found.insert(target);
        }
    }
    found
}

/// Expands a nested `use` tree into its individual paths.
fn flatten_use_tree(prefix: &[String], tree: &str) -> Vec<Module> {
    let tree = tree.trim();
    let (head, inner) = match tree.split_once('{') {
        Some((head, rest)) => (head, rest.rsplit_once('}').map(|(inner, _)| inner)),
        None => (tree, None),
    };
    let parts = head.split("::").map(str::trim).filter(|part| !part.is_empty());
    let path = [prefix, &parts.map(str::to_owned).collect::<Vec<_>>()].concat();
    let Some(inner) = inner else {
        return vec![path];
    };
    let mut depth = 0;
    let mut start = 0;
    let mut found = Vec::new();
    for (at, byte) in inner.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' => depth -= 1,
            b',' if depth == 0 => {
                found.extend(flatten_use_tree(&path, &inner[start..at]));
                start = at + 1;
            }
            _ => {}
        }
    }
    if !inner[start..].trim().is_empty() {
        found.extend(flatten_use_tree(&path, &inner[start..]));
    }
    found
}
