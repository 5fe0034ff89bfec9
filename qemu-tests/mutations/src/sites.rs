//! Finds places in a Rust file where a small change alters the behaviour, and writes the change next to the
//! original code.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use proc_macro2::Span;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, BinOp, Block, Expr, ExprCall, Lit, Signature, Stmt, UnOp};

/// Placeholder in the code of a mutation. The call that checks whether the mutation is switched on replaces it.
const SWITCH_PLACEHOLDER: &str = "MUTATION_IS_ON";
/// The functions that flush what their one argument names.
const FLUSH_FUNCTIONS: [&str; 3] = ["flush_file", "flush_file_system", "sync_parent"];
/// The function that adds a flush to a plan.
const PLANNED_FLUSH_FUNCTION: &str = "add_flush";

/// One possible change to a file. Its code surrounds the original code, so changes may be nested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mutation {
    /// Path relative to the repository.
    pub file: String,
    /// The first changed line.
    pub line: usize,
    /// Describes the change to people.
    pub description: String,
    /// Whether the change leaves out a flush to the disk.
    pub removes_flush: bool,
    /// The bytes of the original code.
    byte_range: Range<usize>,
    /// The code to insert before and after them.
    insertions: [String; 2],
}

/// Finds the mutations of a file, and the names of the modules that it declares in other files. Tests are left
/// out.
///
/// # Errors
/// The text is not Rust.
pub fn find_mutations(file: &str, text: &str) -> syn::Result<(Vec<Mutation>, Vec<String>)> {
    let mut finder = MutationFinder { file, text, mutations: Vec::new(), modules: Vec::new() };
    finder.visit_file(&syn::parse_file(text)?);
    Ok((finder.mutations, finder.modules))
}

/// Writes mutations into the text, each with its number. Also returns the bytes that each number takes up.
#[must_use]
pub fn apply_mutations(text: &str, mutations: &[(usize, &Mutation)]) -> (String, BTreeMap<usize, Range<usize>>) {
    let mut outermost_first = mutations.to_vec();
    outermost_first.sort_by_key(|(_, mutation)| Reverse(mutation.byte_range.len()));
    // At one offset, inner mutations end before outer ones, and outer ones begin before inner ones.
    let ends = outermost_first.iter().rev().map(|(number, one)| (one.byte_range.end, *number, &one.insertions[1]));
    let starts = outermost_first.iter().map(|(number, one)| (one.byte_range.start, *number, &one.insertions[0]));
    let mut insertions: Vec<_> = ends.chain(starts).collect();
    insertions.sort_by_key(|(offset, ..)| *offset);
    let (mut changed, mut ranges, mut copied) = (String::new(), BTreeMap::new(), 0);
    for (offset, number, code) in insertions {
        changed += &text[copied..offset];
        copied = offset;
        let range = ranges.entry(number).or_insert(changed.len()..changed.len());
        changed += &code.replace(SWITCH_PLACEHOLDER, &format!("base::mutation_is_on({number})"));
        range.end = changed.len();
    }
    (changed + &text[copied..], ranges)
}

struct MutationFinder<'a> {
    file: &'a str,
    text: &'a str,
    mutations: Vec<Mutation>,
    modules: Vec<String>,
}

impl MutationFinder<'_> {
    fn source_text(&self, part: &impl Spanned) -> &str {
        &self.text[part.span().byte_range()]
    }

    fn add_mutation(&mut self, span: Span, change: &str, before: &str, after: &str) {
        self.mutations.push(Mutation {
            file: self.file.into(),
            line: span.start().line,
            description: change.split_whitespace().collect::<Vec<_>>().join(" "),
            removes_flush: false,
            byte_range: span.byte_range(),
            insertions: [before, after].map(str::to_owned),
        });
    }

    /// Adds the mutation that leaves out a call, if it flushes. The arguments are still evaluated.
    fn add_flush_removal(&mut self, call: &ExprCall) {
        let function = self.source_text(&call.func);
        let (before, after) = match function.rsplit("::").next().unwrap_or(function) {
            name if FLUSH_FUNCTIONS.contains(&name) => (format!("base::skip_flush_if({SWITCH_PLACEHOLDER}, "), ")"),
            PLANNED_FLUSH_FUNCTION => (format!("(if {SWITCH_PLACEHOLDER} {{ |_: &mut _| () }} else {{ "), " })"),
            _ => return,
        };
        self.add_mutation(call.func.span(), &format!("no {}", self.source_text(call)), &before, after);
        self.mutations.last_mut().expect("a mutation was just added").removes_flush = true;
    }

    /// Adds a mutation that evaluates `changed` in place of an expression. If the expression has the type `()`,
    /// `changed` must have it too.
    fn add_replacement(&mut self, expression: &Expr, changed: &str) {
        let change = format!("{} => {changed}", self.source_text(expression));
        self.add_mutation(
            expression.span(),
            &change,
            &format!("(if {SWITCH_PLACEHOLDER} {{ {changed} }} else {{ "),
            " })",
        );
    }

    /// Adds mutations that return from the function at once. Returns false if the function is left out.
    fn enter_function(&mut self, attributes: &[Attribute], signature: &Signature, body: &Block) -> bool {
        if has_cfg(attributes) || signature.constness.is_some() {
            return false;
        }
        let values: &[&str] = match self.source_text(&signature.output) {
            "-> bool" => &["true", "false"],
            output if output.starts_with("-> Result<()") => &["Ok(())"],
            _ => &[],
        };
        for value in values {
            let after = format!(" if {SWITCH_PLACEHOLDER} {{ return {value}; }}");
            self.add_mutation(body.brace_token.span.open(), &format!("return {value} at once"), "", &after);
        }
        true
    }

    fn add_binary_mutations(&mut self, whole: &Expr, left: &Expr, operator: &BinOp, right: &Expr) {
        let (left_source, right_source) = (self.source_text(left).to_owned(), self.source_text(right).to_owned());
        let other = match operator {
            BinOp::Eq(_) => "!=",
            BinOp::Ne(_) => "==",
            BinOp::Lt(_) => "<=",
            BinOp::Le(_) => "<",
            BinOp::Gt(_) => ">=",
            BinOp::Ge(_) => ">",
            BinOp::And(_) if !has_let(whole) => "||",
            BinOp::Or(_) => "&&",
            // `+` with a reference on the right appends to a string, and strings have no `-`.
            BinOp::Add(_) if !matches!(right, Expr::Reference(_)) => "-",
            BinOp::Sub(_) => "+",
            _ => return,
        };
        self.add_replacement(whole, &format!("{left_source} {other} {right_source}"));
        if matches!(other, "&&" | "||") {
            self.add_replacement(whole, &left_source);
            self.add_replacement(whole, &right_source);
        }
    }
}

/// Whether the condition contains `let`. Its parts can't be evaluated alone then.
fn has_let(condition: &Expr) -> bool {
    match condition {
        Expr::Let(_) => true,
        Expr::Binary(binary) => has_let(&binary.left) || has_let(&binary.right),
        _ => false,
    }
}

fn has_cfg(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| attribute.path().is_ident("cfg"))
}

impl<'ast> Visit<'ast> for MutationFinder<'_> {
    fn visit_expr(&mut self, expression: &'ast Expr) {
        match expression {
            Expr::Binary(binary) => self.add_binary_mutations(expression, &binary.left, &binary.op, &binary.right),
            Expr::Unary(unary) if matches!(unary.op, UnOp::Not(_)) => {
                let operand = self.source_text(&unary.expr).to_owned();
                self.add_replacement(expression, &operand);
            }
            Expr::Lit(literal) => match &literal.lit {
                Lit::Bool(bool) => self.add_replacement(expression, if bool.value { "false" } else { "true" }),
                Lit::Int(int) => {
                    let other = int.base10_parse::<u128>().map_or(0, |value| value.checked_sub(1).unwrap_or(1));
                    self.add_replacement(expression, &format!("{other}{}", int.suffix()));
                }
                _ => {}
            },
            Expr::If(conditional) if !has_let(&conditional.cond) => self.add_replacement(&conditional.cond, "false"),
            Expr::Call(call) if self.source_text(&call.func) == "Some" => {
                // A block around the expression would end the lifetime of temporaries that it borrows.
                let change = format!("{} => None", self.source_text(expression));
                self.add_mutation(expression.span(), &change, "", &format!(".filter(|_| !{SWITCH_PLACEHOLDER})"));
            }
            Expr::Call(call) => self.add_flush_removal(call),
            _ => {}
        }
        visit::visit_expr(self, expression);
    }

    fn visit_stmt(&mut self, statement: &'ast Stmt) {
        if let Stmt::Expr(expression, Some(_)) = statement {
            let is_effect = match expression {
                Expr::Try(_) | Expr::Call(_) | Expr::MethodCall(_) => true,
                Expr::Assign(assign) => matches!(*assign.left, Expr::Field(_)),
                _ => false,
            };
            if is_effect {
                let change = format!("no {}", self.source_text(expression));
                self.add_mutation(expression.span(), &change, &format!("if !{SWITCH_PLACEHOLDER} {{ "), "; }");
            }
        }
        visit::visit_stmt(self, statement);
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        if let syn::Pat::Guard(syn::PatGuard { guard, .. }) = &arm.pat {
            if !has_let(guard) {
                self.add_replacement(guard, "true");
            }
            // The guard is a part of the pattern, which `visit_pat` leaves out.
            self.visit_expr(guard);
        }
        visit::visit_arm(self, arm);
    }

    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        if self.enter_function(&function.attrs, &function.sig, &function.block) {
            visit::visit_item_fn(self, function);
        }
    }

    fn visit_impl_item_fn(&mut self, function: &'ast syn::ImplItemFn) {
        if self.enter_function(&function.attrs, &function.sig, &function.block) {
            visit::visit_impl_item_fn(self, function);
        }
    }

    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if !has_cfg(&module.attrs) {
            if module.content.is_none() {
                self.modules.push(module.ident.to_string());
            }
            visit::visit_item_mod(self, module);
        }
    }

    /// The length of an array is a constant, so only the element is visited.
    fn visit_expr_repeat(&mut self, repeat: &'ast syn::ExprRepeat) {
        self.visit_expr(&repeat.expr);
    }

    // The compiler evaluates these, so they can't depend on a switch at run time.
    fn visit_attribute(&mut self, _: &'ast Attribute) {}
    fn visit_angle_bracketed_generic_arguments(&mut self, _: &'ast syn::AngleBracketedGenericArguments) {}
    fn visit_expr_const(&mut self, _: &'ast syn::ExprConst) {}
    fn visit_impl_item_const(&mut self, _: &'ast syn::ImplItemConst) {}
    fn visit_item_const(&mut self, _: &'ast syn::ItemConst) {}
    fn visit_item_enum(&mut self, _: &'ast syn::ItemEnum) {}
    fn visit_item_static(&mut self, _: &'ast syn::ItemStatic) {}
    fn visit_pat(&mut self, _: &'ast syn::Pat) {}
    fn visit_trait_item_const(&mut self, _: &'ast syn::TraitItemConst) {}
    fn visit_type(&mut self, _: &'ast syn::Type) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the descriptions of all mutations of a function body.
    fn describe_mutations(body: &str) -> Vec<String> {
        let text = format!("fn f() {{ {body} }}");
        find_mutations("f.rs", &text).unwrap().0.iter().map(|mutation| mutation.description.clone()).collect()
    }

    #[test]
    fn operators_constants_and_conditions_are_changed() {
        assert_eq!(describe_mutations("a <= b"), ["a <= b => a < b"]);
        assert_eq!(describe_mutations("a && b"), ["a && b => a || b", "a && b => a", "a && b => b"]);
        assert_eq!(describe_mutations("let x = [0; 4].first_chunk::<4>();"), ["0 => 1"]);
        assert_eq!(describe_mutations("if x { return; }"), ["x => false"]);
        assert_eq!(describe_mutations("match x { 3 if y => Some(z), _ => w }"), ["y => true", "Some(z) => None"]);
        assert_eq!(describe_mutations("check(x)?; let _ = !y;"), ["no check(x)?", "!y => y"]);
    }

    #[test]
    fn flush_is_removed_but_its_argument_is_evaluated() {
        let text = "fn f() -> R { flush::flush_file(&create()?) }";
        let (found, _) = find_mutations("f.rs", text).unwrap();
        assert!(found.len() == 1 && found[0].removes_flush, "{found:?}");
        assert_eq!(
            apply_mutations(text, &[(7, &found[0])]).0,
            "fn f() -> R { base::skip_flush_if(base::mutation_is_on(7), flush::flush_file)(&create()?) }"
        );
    }

    #[test]
    fn conditions_with_let_are_not_replaced() {
        assert_eq!(describe_mutations("if let Some(x) = y && x < z {}"), ["x < z => x <= z"]);
    }

    #[test]
    fn tests_and_constants_are_left_out() {
        let text =
            "mod a; #[cfg(test)] mod tests; #[cfg(test)] mod b { fn f() -> bool { true } } const A: bool = !true;";
        assert_eq!(find_mutations("f.rs", text).unwrap(), (vec![], vec!["a".to_owned()]));
    }

    #[test]
    fn nested_mutations_are_written_around_the_original() {
        let text = "fn ü(a: u8) -> bool { a > 1 }";
        let (found, _) = find_mutations("f.rs", text).unwrap();
        let chosen: Vec<_> = found.iter().enumerate().filter(|(number, _)| [0, 2, 3].contains(number)).collect();
        let (changed, ranges) = apply_mutations(text, &chosen);
        let inner = "(if base::mutation_is_on(3) { 0 } else { 1 })";
        let outer = format!("(if base::mutation_is_on(2) {{ a >= 1 }} else {{ a > {inner} }})");
        assert_eq!(changed, format!("fn ü(a: u8) -> bool {{ if base::mutation_is_on(0) {{ return true; }} {outer} }}"));
        assert_eq!([2, 3].map(|number| &changed[ranges[&number].clone()]), [&outer, inner]);
    }
}
