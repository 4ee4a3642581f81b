// Builds elements. Strings always become text nodes, so that keys and labels are never parsed as HTML.

/**
 * @param {string} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 * @returns {HTMLElement}
 */
export function element(tag, className, ...children) {
  const created = document.createElement(tag);
  created.className = className;
  created.append(...children);
  return created;
}

/**
 * @param {string} id
 * @returns {HTMLElement}
 */
export function byId(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no element ${id}`);
  return found;
}

/**
 * Returns a bar of consecutive parts.
 * @param {{ share: number, className: string, title: string }[]} parts Each share is a fraction of the width.
 * @returns {HTMLElement}
 */
export function bar(parts) {
  const fills = parts.map(({ share, className, title }) => {
    const fill = element("span", className);
    fill.style.width = `${100 * share}%`;
    fill.title = title;
    return fill;
  });
  return element("div", "bar", ...fills);
}

/**
 * Returns a colour of the style sheet, for drawing on a canvas.
 * @param {string} name
 * @returns {string}
 */
export function color(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
}
