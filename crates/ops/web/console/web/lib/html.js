/**
 * @file Preact with htm templates. A template inserts values only as text, so keys and values cannot inject markup.
 * htm drops white space that contains a line break: keep a sentence with values in it on one line.
 */
import htm from "../vendor/htm.js";
import { h } from "../vendor/preact.js";

export { render } from "../vendor/preact.js";
export { useEffect, useErrorBoundary, useLayoutEffect, useMemo, useRef, useState } from "../vendor/hooks.js";
export const html = htm.bind(h);
