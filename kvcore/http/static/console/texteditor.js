/**
 * The text editor: CodeMirror, with JSON as its only language.
 *
 * No other module knows CodeMirror. They use `text`, `isReadOnly`, `open`, `update`, `replace`, `setLanguage` and `focus`,
 * which take and return only strings and booleans. As with a text area, an edit causes an "input" event.
 *
 * The editor is in a shadow root because of the Content-Security-Policy, which forbids <style> elements. In a shadow
 * root, CodeMirror adds its styles as a constructed style sheet instead.
 */

import * as codemirror from "./codemirror.js";
import { looksLikeJson } from "./json.js";
import { TextArea } from "./textarea.js";

// If kvcore was installed without npm, codemirror.js is empty, and all these names are undefined.
const {
  Compartment,
  EditorState,
  EditorView,
  HighlightStyle,
  bracketMatching,
  defaultKeymap,
  ensureSyntaxTree,
  foldGutter,
  foldKeymap,
  highlightSpecialChars,
  history,
  historyKeymap,
  indentOnInput,
  json,
  keymap,
  lineNumbers,
  lintGutter,
  lintKeymap,
  linter,
  search,
  searchKeymap,
  syntaxHighlighting,
  tags,
} = codemirror;
const hasCodeMirror = EditorView !== undefined;

const PARSE_TIMEOUT_MS = 200;
/** CodeMirror gives each of these invisible characters an element, and needs seconds for thousands of them in a line. */
const SPECIAL = /[\0-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u200b\u200e\u200f\u2028\u2029\u202d\u202e\u2066\u2067\u2069\ufeff\ufff9-\ufffc]/g;
const MAX_SPECIALS_IN_LINE = 500;

const theme = EditorView?.theme({
  "&": {
    flex: "1",
    minHeight: "0",
    minWidth: "0",
    color: "var(--text)",
    backgroundColor: "var(--field)",
    fontSize: "0.875rem",
  },
  "&.cm-focused": { outline: "none" }, // the page outlines the shadow host
  ".cm-scroller": { fontFamily: "var(--mono)", lineHeight: "1.5" },
  ".cm-content": { caretColor: "var(--text)" },
  ".cm-gutters": { color: "var(--muted)", backgroundColor: "var(--panel)", border: "0" },
  ".cm-foldPlaceholder": { color: "var(--muted)", backgroundColor: "var(--panel)", borderColor: "var(--line)" },
  "&.cm-focused .cm-matchingBracket": { backgroundColor: "transparent", outline: "1px solid var(--border)" },
  "&.cm-focused .cm-nonmatchingBracket": { backgroundColor: "transparent", outline: "1px solid var(--danger)" },
  ".cm-panels, .cm-tooltip": { color: "var(--text)", backgroundColor: "var(--panel)", borderColor: "var(--line)" },
  ".cm-textfield, .cm-button": { color: "var(--text)", background: "var(--field)", borderColor: "var(--border)" },
  ".cm-searchMatch": { backgroundColor: "transparent", outline: "1px solid var(--warn)" },
  ".cm-searchMatch-selected": { backgroundColor: "transparent", outline: "2px solid var(--accent)" },
});

const colours = HighlightStyle?.define([
  { tag: tags.propertyName, color: "var(--accent)" },
  { tag: tags.string, color: "var(--success)" },
  { tag: [tags.number, tags.bool, tags.null], color: "var(--warn)" },
]);

class CodeEditor {
  /**
   * @param {HTMLElement} parent
   * @param {string} label name of the field
   */
  constructor(parent, label) {
    /** Takes effect with the next `open`. */
    this.isReadOnly = false;
    this.language = new Compartment();
    this.history = new Compartment();
    this.specials = new Compartment();
    this.extensions = [
      theme,
      syntaxHighlighting(colours),
      lineNumbers(),
      foldGutter(),
      EditorState.transactionExtender.of((/** @type {any} */ { docChanged, newDoc, startState }) => {
        const chosen = docChanged ? chooseSpecials(newDoc.toString()) : null;
        return chosen && chosen !== this.specials.get(startState) ? { effects: this.specials.reconfigure(chosen) } : null;
      }),
      this.history.of(history()),
      bracketMatching(),
      indentOnInput(),
      search({ top: true }),
      keymap.of([...defaultKeymap, ...historyKeymap, ...searchKeymap, ...foldKeymap, ...lintKeymap]),
      EditorView.lineWrapping,
      EditorView.contentAttributes.of({ "aria-label": label }),
      EditorView.domEventHandlers({ beforeinput: replaceSelection }),
      // The browser sends no event for the edits that CodeMirror makes itself, such as a deletion or an undo.
      EditorView.updateListener.of((/** @type {any} */ update) => {
        if (update.docChanged) parent.dispatchEvent(new Event("input", { bubbles: true }));
      }),
    ];
    const root = parent.attachShadow({ mode: "open" });
    this.view = new EditorView({ root, parent: /** @type {any} */ (root) });
  }

  /** The text, with "\n" for every line break. */
  get text() {
    return this.view.state.doc.toString();
  }

  focus() {
    this.view.focus();
  }

  /**
   * Replace the text, and forget what could be undone.
   *
   * @param {string} text
   * @param {boolean} isJson
   */
  open(text, isJson) {
    const options = [
      this.language.of(isJson ? jsonSupport : []),
      this.specials.of(chooseSpecials(text)),
      EditorState.readOnly.of(this.isReadOnly),
    ];
    this.view.setState(EditorState.create({ doc: text, extensions: [this.extensions, options] }));
  }

  /**
   * Like `open`, but replace only the part that differs. So the selection, the scroll position and the search stay.
   *
   * @param {string} text
   * @param {boolean} isJson
   */
  update(text, isJson) {
    const [before, after] = [this.text, this.view.state.toText(text).toString()];
    const minLength = Math.min(before.length, after.length);
    let [head, tail] = [0, 0];
    while (head < minLength && before[head] === after[head]) head += 1;
    while (head + tail < minLength && before.at(-1 - tail) === after.at(-1 - tail)) tail += 1;
    const { anchor, head: caret } = this.view.state.selection.main;
    const scroll = this.view.scrollSnapshot();
    const isInside = head < caret && caret < before.length - tail;
    this.view.dispatch({
      changes: { from: head, to: before.length - tail, insert: after.slice(head, after.length - tail) },
      selection: isInside ? { anchor: Math.min(anchor, after.length), head: Math.min(caret, after.length) } : undefined,
      effects: this.history.reconfigure([]),
    });
    this.view.dispatch({ effects: [this.history.reconfigure(history()), scroll] });
    this.setLanguage(isJson);
  }

  /**
   * Replace the text as an edit that can be undone.
   *
   * @param {string} text
   */
  replace(text) {
    this.view.dispatch({ changes: { from: 0, to: this.view.state.doc.length, insert: text } });
  }

  /** @param {boolean} isJson */
  setLanguage(isJson) {
    this.view.dispatch({ effects: this.language.reconfigure(isJson ? jsonSupport : []) });
  }
}

export const TextEditor = hasCodeMirror ? CodeEditor : TextArea;

const [markedSpecials, plainSpecials] = [highlightSpecialChars?.(), []];

/**
 * Return the extension that marks invisible characters, unless a line has too many of them.
 *
 * @param {string} text
 */
function chooseSpecials(text) {
  const hasTooMany = (/** @type {string} */ line) => line.length > MAX_SPECIALS_IN_LINE && line.match(SPECIAL)?.length > MAX_SPECIALS_IN_LINE;
  return text.split("\n").some(hasTooMany) ? plainSpecials : markedSpecials;
}

/**
 * Replace selected text. Chrome would keep its colours as inline styles, which the Content-Security-Policy blocks and
 * reports.
 *
 * @param {InputEvent} event
 * @param {any} view
 */
function replaceSelection({ inputType, data }, view) {
  if (inputType !== "insertText" || !data || view.state.readOnly) return false;
  if (view.state.selection.main.empty) {
    // The editor learns of a new selection a moment later than the browser. Only Chrome has this method.
    const domSelection = view.root.getSelection?.();
    if (domSelection?.type !== "Range") return false;
    const anchor = view.posAtDOM(domSelection.anchorNode, domSelection.anchorOffset);
    view.dispatch({ selection: { anchor, head: view.posAtDOM(domSelection.focusNode, domSelection.focusOffset) } });
  }
  view.dispatch(view.state.replaceSelection(data), { userEvent: "input.type", scrollIntoView: true });
  return true;
}

const jsonSupport = hasCodeMirror ? [json(), linter(findError), lintGutter()] : [];

/**
 * Return the first error in a JSON text. JSON.parse decides whether there is one, and the syntax tree knows where.
 *
 * @param {any} view
 */
function findError({ state }) {
  const text = state.doc.toString();
  if (!looksLikeJson(text)) return []; // plain words are saved as a string
  try {
    JSON.parse(text);
    return [];
  } catch (error) {
    let from = state.doc.length;
    ensureSyntaxTree(state, state.doc.length, PARSE_TIMEOUT_MS)?.iterate({
      enter: (/** @type {any} */ node) => void (node.type.isError && (from = Math.min(from, node.from))),
    });
    return [
      {
        from,
        to: Math.min(from + 1, state.doc.length),
        severity: "error",
        message: /** @type {Error} */ (error).message,
      },
    ];
  }
}
