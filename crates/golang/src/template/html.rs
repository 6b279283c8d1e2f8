//! The contextual escaping of `html/template`.
//!
//! Before execution, the text of the templates determines the context of every action: `context`
//! defines the contexts, and `markup`, `script` and `style` move between them. `text` rewrites the
//! literal text, and `escaper` escapes values. A template that is called in several contexts is
//! rewritten once for each.

mod context;
mod escaper;
mod markup;
mod script;
mod style;
mod text;

use std::collections::HashMap;
use std::sync::Arc;

use context::{Context, Delim, JsCtx, State, UrlPart};
pub(super) use escaper::Escaper;

use super::node::{Branch, Node, Pipe, Tree, WordKind};
use super::{Budget, Library, MAX_DEPTH, TemplateError, Trees};
use crate::quote::quote_go_string;

/// Returns copies of the template `root` and of the templates that it calls, with HTML escapers
/// added to their actions.
pub(super) fn escape_templates(
    library: Library<'_>,
    root: &Tree,
    budget: &Budget,
) -> Result<Trees, TemplateError> {
    let mut rewriter = Rewriter {
        library,
        budget,
        tree: root,
        visited: HashMap::new(),
        trees: Vec::new(),
        loop_exits: Vec::new(),
        depth: 0,
    };

    let result = rewriter
        .rewrite_template(root, &root.name, &Context::default())
        .and_then(|end| match end.state {
            State::Text => Ok(()),
            _ => Err(EscapeError::new(format!(
                "ends in a non-text context: {end}"
            ))),
        });
    result.map_err(|error| error.into_template_error(&root.name))?;
    Ok(rewriter
        .trees
        .into_iter()
        .map(|tree| (tree.name.clone(), Arc::new(tree)))
        .collect())
}

struct EscapeError {
    /// The position of the error in the template source, as `NAME:LINE:COLUMN`.
    position: Option<String>,
    /// The line of the enclosing `{{range}}`, which is reported if the error has no position.
    line: Option<usize>,
    message: String,
}

impl EscapeError {
    fn new(message: String) -> Box<Self> {
        Box::new(Self {
            position: None,
            line: None,
            message,
        })
    }

    fn into_template_error(self, name: &str) -> TemplateError {
        let message = self.message;
        TemplateError(match (self.position, self.line) {
            (Some(position), _) => format!("html/template:{position}: {message}"),
            (None, Some(line)) => format!("html/template:{name}:{line}: {message}"),
            (None, None) if name.is_empty() => format!("html/template: {message}"),
            (None, None) => format!("html/template:{name}: {message}"),
        })
    }
}

type RewriteResult<T> = Result<T, Box<EscapeError>>;

/// A `{{break}}` or `{{continue}}` action: its HTML context, byte offset and keyword.
type LoopExit = (Context, usize, &'static str);

struct Rewriter<'a> {
    library: Library<'a>,
    budget: &'a Budget,
    /// The template that is being rewritten.
    tree: &'a Tree,
    /// For the name of each template to which escapers were added: the HTML context in which it
    /// starts, and whether it has been called again.
    visited: HashMap<String, (Context, bool)>,
    trees: Vec<Tree>,
    /// The `{{break}}` and `{{continue}}` actions found so far in the enclosing `{{range}}` loops.
    loop_exits: Vec<LoopExit>,
    depth: usize,
}

impl<'a> Rewriter<'a> {
    fn escape_error_at_offset(&self, offset: usize, message: String) -> Box<EscapeError> {
        Box::new(EscapeError {
            position: Some(self.tree.source.format_position(offset)),
            line: None,
            message,
        })
    }

    /// Discards all rewritten templates except the first `count`.
    fn truncate_rewritten_templates(&mut self, count: usize) {
        for tree in self.trees.drain(count..) {
            self.visited.remove(&tree.name);
        }
    }

    /// Adds escapers to a copy of `tree`, stores the copy as `name`, and returns the HTML context
    /// at its end.
    fn rewrite_template(
        &mut self,
        tree: &'a Tree,
        name: &str,
        start: &Context,
    ) -> RewriteResult<Context> {
        let caller = std::mem::replace(&mut self.tree, tree);
        let count = self.trees.len();
        let mut assumed = start.clone();

        // Assume that a recursive template call leaves the HTML context unchanged. If it does not,
        // retry once with the resulting context.
        for _ in 0..2 {
            self.visited
                .insert(name.to_owned(), (assumed.clone(), false));
            let (root, end) = self.escape_template_nodes(assumed.clone(), &tree.root)?;
            if end == assumed
                || self
                    .visited
                    .get(name)
                    .is_some_and(|(_, is_recursive)| !is_recursive)
            {
                self.trees.push(Tree {
                    name: name.to_owned(),
                    source: Arc::clone(&tree.source),
                    root,
                });
                self.tree = caller;
                return Ok(end);
            }
            self.truncate_rewritten_templates(count);
            assumed = end;
        }
        Err(EscapeError::new(format!(
            "cannot compute output context for template {name}"
        )))
    }

    /// Rewrites the template that is called at `offset` for the current HTML context, and returns
    /// the name of the rewritten copy.
    fn escape_called_template(
        &mut self,
        context: &mut Context,
        name: &str,
        offset: usize,
    ) -> RewriteResult<String> {
        let mangled = context.mangle_template_name(name);
        if let Some((start, called_again)) = self.visited.get_mut(&mangled) {
            // Like Go, assume that an already visited template ends in the context in which it
            // starts.
            (*context, *called_again) = (start.clone(), true);
        } else {
            let tree = self.library.find_template(name).ok_or_else(|| {
                self.escape_error_at_offset(
                    offset,
                    format!("no such template {}", quote_go_string(name)),
                )
            })?;
            self.depth += 1;
            *context = self.rewrite_template(tree, &mangled, context)?;
            self.depth -= 1;
        }
        Ok(mangled)
    }

    fn escape_template_nodes(
        &mut self,
        mut context: Context,
        nodes: &'a [Node],
    ) -> RewriteResult<(Vec<Node>, Context)> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(EscapeError::new(format!(
                "exceeded maximum template depth ({MAX_DEPTH})"
            )));
        }

        let mut rewritten = Vec::with_capacity(nodes.len());
        for node in nodes {
            rewritten.push(self.escape_template_node(&mut context, node)?);
            if context.state == State::Dead {
                break;
            }
        }

        self.depth -= 1;
        Ok((rewritten, context))
    }

    fn escape_template_node(
        &mut self,
        context: &mut Context,
        node: &'a Node,
    ) -> RewriteResult<Node> {
        // Charge the budget for every node: a `range` body is visited twice, so the work doubles
        // with each level of nesting.
        let size = if let Node::Text(text) = node {
            text.len() / 4
        } else {
            0
        };
        self.budget
            .charge_template_execution_steps((10 + size + context.braces.len()) as u64)
            .map_err(EscapeError::new)?;

        match node {
            Node::Text(text) => text::rewrite_text_node(context, text)
                .map(Node::Text)
                .map_err(EscapeError::new),
            Node::Action(pipe) | Node::Escaped(pipe, _) => {
                self.add_escapers_to_template_action(context, pipe)
            }
            Node::If(branch) => self
                .escape_if_or_with_block(context, branch, "if")
                .map(Node::If),
            Node::With(branch) => self
                .escape_if_or_with_block(context, branch, "with")
                .map(Node::With),
            Node::Range(branch) => self.escape_range_block(context, branch).map(Node::Range),
            Node::Template { offset, name, pipe } => self
                .escape_called_template(context, name, *offset)
                .map(|name| Node::Template {
                    offset: *offset,
                    name,
                    pipe: pipe.clone(),
                }),
            Node::Break(offset) | Node::Continue(offset) => {
                let is_break = matches!(node, Node::Break(_));
                let before = std::mem::replace(context, Context::from_parser_state(State::Dead));
                self.loop_exits.push((
                    before,
                    *offset,
                    if is_break { "break" } else { "continue" },
                ));
                Ok(if is_break {
                    Node::Break(*offset)
                } else {
                    Node::Continue(*offset)
                })
            }
        }
    }

    fn merge_html_contexts_of_branches(
        &self,
        first: &Context,
        second: &Context,
        offset: usize,
        keyword: &str,
    ) -> RewriteResult<Context> {
        first.merge_with_branch_html_context(second).ok_or_else(|| {
            self.escape_error_at_offset(
                offset,
                format!("{{{{{keyword}}}}} branches end in different contexts: {first}, {second}"),
            )
        })
    }

    fn escape_if_or_with_block(
        &mut self,
        context: &mut Context,
        branch: &'a Branch,
        keyword: &str,
    ) -> RewriteResult<Branch> {
        let mut arms = Vec::new();
        let mut ends = Vec::new();
        for (pipe, list) in &branch.arms {
            let (list, end) = self.escape_template_nodes(context.clone(), list)?;
            arms.push((pipe.clone(), list));
            ends.push((end, pipe.offset));
        }

        let otherwise;
        (otherwise, *context) = self.escape_template_nodes(context.clone(), &branch.otherwise)?;
        for (end, offset) in ends.iter().rev() {
            *context = self.merge_html_contexts_of_branches(end, context, *offset, keyword)?;
        }
        Ok(Branch { arms, otherwise })
    }

    fn escape_range_block(
        &mut self,
        context: &mut Context,
        branch: &'a Branch,
    ) -> RewriteResult<Branch> {
        let (pipe, body) = &branch.arms[0];
        let outer_exits = self.loop_exits.len();
        let (list, end) = self.escape_template_nodes(context.clone(), body)?;
        let end = self.merge_break_and_continue_contexts(end, outer_exits)?;

        // Check that the loop body can also be escaped when it starts in the context in which the
        // previous iteration ends.
        let count = self.trees.len();
        let reentry_end = self
            .escape_template_nodes(end.clone(), body)
            .and_then(|(_, again)| {
                self.merge_html_contexts_of_branches(&end, &again, pipe.offset, "range")
            });
        let end = reentry_end.map_err(|mut error| {
            error.line = Some(self.tree.source.text[..pipe.offset].matches('\n').count() + 1);
            error.message.insert_str(0, "on range loop re-entry: ");
            error
        })?;

        self.truncate_rewritten_templates(count);
        let end = self.merge_break_and_continue_contexts(end, outer_exits)?;
        let (otherwise, skipped) =
            self.escape_template_nodes(context.clone(), &branch.otherwise)?;
        *context = self.merge_html_contexts_of_branches(&end, &skipped, pipe.offset, "range")?;
        Ok(Branch {
            arms: vec![(pipe.clone(), list)],
            otherwise,
        })
    }

    /// Merges the context at the end of a `range` body with the contexts of its `break` and
    /// `continue` actions. The first `outer_exit_count` entries of `loop_exits` belong to enclosing
    /// loops.
    fn merge_break_and_continue_contexts(
        &mut self,
        mut end: Context,
        outer_exit_count: usize,
    ) -> RewriteResult<Context> {
        let mut exits = self.loop_exits.split_off(outer_exit_count);
        exits.sort_by_key(|(_, _, keyword)| *keyword);
        for (context, offset, keyword) in exits {
            end = self
                .merge_html_contexts_of_branches(&end, &context, offset, "range")
                .map_err(|mut error| {
                    error
                        .message
                        .insert_str(0, &format!("at range loop {keyword}: "));
                    error
                })?;
        }
        Ok(end)
    }

    fn add_escapers_to_template_action(
        &self,
        context: &mut Context,
        pipe: &Pipe,
    ) -> RewriteResult<Node> {
        let mut pipe = pipe.clone();
        if !pipe.declared.is_empty() {
            return Ok(Node::Action(pipe));
        }

        *context = context.html_context_for_action_output();
        let mut explicit_escaper = None;
        for (index, command) in pipe.commands.iter().enumerate() {
            let WordKind::Function(name) = &command.0[0].kind else {
                continue;
            };
            explicit_escaper = match name.as_str() {
                "html" => Some(Escaper::BuiltinHtml),
                "urlquery" => Some(Escaper::BuiltinUrlQuery),
                _ => continue,
            };
            let in_unquoted_attribute =
                context.state == State::Attr && context.delim == Delim::SpaceOrTagEnd;
            if index + 1 < pipe.commands.len() || in_unquoted_attribute && name == "html" {
                return Err(self.escape_error_at_offset(
                    pipe.offset,
                    format!(
                        "predefined escaper {} disallowed in template",
                        quote_go_string(name)
                    ),
                ));
            }
        }

        let Some(mut escapers) = select_escapers_for_html_context(context) else {
            return Err(self.escape_error_at_offset(
                pipe.offset,
                format!("{{{{{pipe}}}}} appears in an ambiguous context within a URL"),
            ));
        };

        // If the pipeline ends with the `html` or `urlquery` function, that takes the place of the
        // equivalent automatic escaper, so that nothing is escaped twice.
        if let Some(explicit) = explicit_escaper.filter(|_| !escapers.is_empty()) {
            let equivalent = escapers
                .iter()
                .position(|escaper| escaper.equivalent_builtin_escaper() == Some(explicit));
            match pipe.commands.as_mut_slice() {
                [only] => only.0[0].kind = WordKind::Function("print".into()),
                _ if equivalent.is_some() => drop(pipe.commands.pop()),
                _ => return Ok(Node::Escaped(pipe, escapers)),
            }
            match equivalent {
                Some(index) => escapers[index] = explicit,
                None => escapers.insert(0, explicit),
            }
        }
        Ok(Node::Escaped(pipe, escapers))
    }
}

/// Returns the escapers for a template action (`{{…}}`), and advances the HTML `context` past it.
/// Returns `None` if the action is in an unknown part of a URL.
fn select_escapers_for_html_context(context: &mut Context) -> Option<Vec<Escaper>> {
    let mut escapers = match context.state {
        State::Url | State::CssString(_) | State::CssUrl(_) => {
            let in_string = matches!(context.state, State::CssString(_));
            let before_query = if in_string {
                Escaper::CssString
            } else {
                Escaper::UrlNormalize
            };
            match context.url_part {
                UrlPart::None => vec![Escaper::UrlFilter, before_query],
                UrlPart::PreQuery => vec![before_query],
                UrlPart::QueryOrFrag => vec![Escaper::UrlQuery],
                UrlPart::Unknown => return None,
            }
        }
        State::Js => {
            context.js = JsCtx::DivOp;
            vec![Escaper::JsValue]
        }
        State::MetaContentUrl => vec![Escaper::UrlFilter],
        State::JsString(_) => vec![Escaper::JsString],
        State::JsTemplate => vec![Escaper::JsTemplate],
        State::JsRegexp => vec![Escaper::JsRegexp],
        State::Css => vec![Escaper::CssValue],
        State::Text => vec![Escaper::Text],
        State::Rcdata => vec![Escaper::Rcdata],
        State::AttrName => vec![Escaper::AttrName],
        State::Srcset => vec![Escaper::Srcset],
        State::Comment(_) => vec![Escaper::Comment],
        State::Attr
        | State::MetaContent
        | State::Tag
        | State::AfterName
        | State::BeforeValue
        | State::Dead => vec![],
    };

    match context.delim {
        Delim::None => {}
        Delim::SpaceOrTagEnd => escapers.push(Escaper::BareAttr),
        Delim::DoubleQuote | Delim::SingleQuote => escapers.push(Escaper::Attr),
    }
    Some(escapers)
}
