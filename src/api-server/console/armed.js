// The "Break things" switch. It keeps its position from page to page, and a reload turns it off.

import { h } from "./dom.js";

let armed = false;

/** @returns {boolean} */
export function isArmed() {
  return armed;
}

/**
 * Creates the switch. It is hidden, until the page knows that it can inject faults.
 * @param {() => void} changed called after the user has flipped it
 * @returns {HTMLLabelElement}
 */
export function armSwitch(changed) {
  const onchange = (event) => {
    armed = event.target.checked;
    changed();
  };
  return h('label', { class: 'arm', hidden: true }, h('input', { type: 'checkbox', checked: armed, onchange }), ' Break things');
}
