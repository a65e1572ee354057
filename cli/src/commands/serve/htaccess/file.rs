//! Reads the directives of one `.htaccess` file that restrict access, rewrite or redirect. All others are ignored.

use axum::http::Method;
use fancy_regex::Regex;

use super::syntax::{self, Line};
use super::{access, rewrite};

#[derive(Default)]
pub(super) struct AccessFile {
    /// The directives outside `<Files>` sections.
    pub directives: Vec<Directive>,
    pub sections: Vec<FilesSection>,
    /// `Redirect` and `RedirectMatch`, as rules for the whole path.
    pub redirects: Vec<rewrite::Rule>,
    /// Set if the file has rewrite rules, which replace those of the directories above it.
    pub rewrites: Option<Vec<rewrite::Rule>>,
    /// The first restriction whose scope cannot be evaluated.
    pub unsupported: Option<Line>,
}

pub(super) struct FilesSection {
    pub names: Regex,
    pub directives: Vec<Directive>,
}

pub(super) struct Directive {
    methods: Option<Methods>,
    line: Line,
}

/// The methods of a `<Limit>` or `<LimitExcept>` section.
#[derive(Clone)]
struct Methods {
    names: Vec<String>,
    is_exception: bool,
}

/// The conditions that the enclosing sections put on a line.
#[derive(Clone, Default)]
struct Scope {
    is_skipped: bool,
    is_unknown: bool,
    section: Option<usize>,
    methods: Option<Methods>,
}

/// Returns the directives that apply to a method.
pub(super) fn for_method<'a>(directives: &'a [Directive], method: &Method) -> Vec<&'a Line> {
    let name = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    let includes =
        |methods: &Methods| methods.names.iter().any(|one| one == name) != methods.is_exception;
    (directives.iter())
        .filter(|directive| directive.methods.as_ref().is_none_or(includes))
        .map(|directive| &directive.line)
        .collect()
}

impl AccessFile {
    pub fn parse(text: &str) -> AccessFile {
        let mut file = AccessFile::default();
        let mut scopes: Vec<Scope> = Vec::new();
        let mut conditions = Vec::new();
        for line in syntax::lines(text) {
            let scope = scopes.last().cloned().unwrap_or_default();
            match line.name.as_str() {
                name if name.starts_with("</") => _ = scopes.pop(),
                name if name.starts_with('<') => scopes.push(file.enter(scope, &line)),
                _ if scope.is_skipped => {}
                "rewriteengine" if line.argument(0).eq_ignore_ascii_case("off") => {
                    file.rewrites.get_or_insert_default();
                }
                "rewritecond" => conditions.push(line),
                "rewriterule" => {
                    let rule = rewrite::Rule::new(line, &conditions, scope.is_unknown);
                    file.rewrites.get_or_insert_default().push(rule);
                    conditions.clear();
                }
                "redirect" | "redirectmatch" => file.add_redirect(line, scope.is_unknown),
                _ if access::is_directive(&line) => file.add_directive(scope, line),
                _ => {}
            }
        }
        file
    }

    /// Returns the first access directive that cannot be evaluated.
    pub fn first_unsupported(&self) -> Option<&Line> {
        let in_sections = self.sections.iter().flat_map(|section| &section.directives);
        let mut lines = self
            .directives
            .iter()
            .chain(in_sections)
            .map(|directive| &directive.line);
        self.unsupported
            .as_ref()
            .or(lines.find(|line| !access::is_supported(line)))
    }

    /// Returns the scope inside a section. The server counts as Apache 2.4 with every module.
    fn enter(&mut self, mut scope: Scope, line: &Line) -> Scope {
        let first = line.argument(0);
        match line.name.as_str() {
            "<ifmodule" => scope.is_skipped |= first.starts_with('!'),
            "<ifversion" => scope.is_skipped |= first.starts_with('<'),
            "<requireall" | "<requireany" => {}
            "<limit" | "<limitexcept" => {
                scope.methods = Some(Methods {
                    names: line.arguments.clone(),
                    is_exception: line.name == "<limitexcept",
                });
            }
            "<files" | "<filesmatch" => {
                let names = match first {
                    "~" => syntax::regex(line.argument(1), false),
                    _ if line.name == "<files" => syntax::wildcard(first),
                    _ => syntax::regex(first, false),
                };
                scope.is_unknown |= names.is_none();
                if let Some(names) = names {
                    scope.section = Some(self.sections.len());
                    self.sections.push(FilesSection {
                        names,
                        directives: Vec::new(),
                    });
                }
            }
            _ => scope.is_unknown = true,
        }
        scope
    }

    fn add_directive(&mut self, scope: Scope, line: Line) {
        if scope.is_unknown {
            if access::restricts(&line) {
                self.unsupported.get_or_insert(line);
            }
            return;
        }
        let directives = match scope.section {
            Some(index) => &mut self.sections[index].directives,
            None => &mut self.directives,
        };
        directives.push(Directive {
            methods: scope.methods,
            line,
        });
    }

    fn add_redirect(&mut self, mut line: Line, is_conditional: bool) {
        let status = rewrite::status(line.argument(0));
        let first = usize::from(status.is_some());
        let path = line.argument(first);
        let url = line.argument(first + 1).replace('%', "\\%");
        let (pattern, target) = match line.name.as_str() {
            "redirect" => {
                let rest = if path.ends_with('/') {
                    "(.*)"
                } else {
                    "(/.*|)"
                };
                (
                    format!("^{}{rest}$", fancy_regex::escape(path)),
                    format!("{url}$1"),
                )
            }
            _ => (path.to_owned(), url),
        };
        line.arguments = vec![pattern, target, format!("[R={}]", status.unwrap_or(302))];
        self.redirects
            .push(rewrite::Rule::new(line, &[], is_conditional));
    }
}
