/**
 * A plain text area with the members of the editor in texteditor.js. The console uses it if kvcore was installed
 * without npm, and so without CodeMirror.
 */

export class TextArea {
  /**
   * @param {HTMLElement} parent
   * @param {string} label name of the field
   */
  constructor(parent, label) {
    /** Takes effect with the next `open`. */
    this.isReadOnly = false;

    this.field = document.createElement("textarea");
    this.field.setAttribute("aria-label", label);
    // A value may be a secret, so the browser must not remember it, correct it, or send it to a spelling service.
    this.field.spellcheck = false;
    for (const name of ["autocapitalize", "autocomplete", "autocorrect"]) this.field.setAttribute(name, "off");
    parent.append(this.field);
  }

  /** The text, with "\n" for every line break. */
  get text() {
    return this.field.value;
  }

  focus() {
    this.field.focus();
  }

  /**
   * Replace the text, and show its beginning.
   *
   * @param {string} text
   */
  open(text) {
    this.field.readOnly = this.isReadOnly;
    this.field.value = text;
    this.field.setSelectionRange(0, 0);
    this.field.scrollTop = 0;
  }

  /**
   * Replace the text, but keep the selection and the scroll position.
   *
   * @param {string} text
   */
  update(text) {
    const { selectionStart, selectionEnd, scrollTop } = this.field;
    this.field.value = text;
    this.field.setSelectionRange(selectionStart, selectionEnd);
    this.field.scrollTop = scrollTop;
  }

  /**
   * Like `update`, because a text area cannot undo a change that a script has made.
   *
   * @param {string} text
   */
  replace(text) {
    this.update(text);
  }

  /** Do nothing: JSON gets no colours, and the node checks it when it is saved. */
  setLanguage() {}
}
