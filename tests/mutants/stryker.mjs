// Prints, as JSON, every mutant that Stryker makes of the files that the command line names.

import { readFileSync } from 'node:fs';
import { Instrumenter } from '@stryker-mutator/instrumenter';

const silent = { debug() {}, info() {}, warn: console.error, isDebugEnabled: () => false };
const files = process.argv.slice(2).map((name) => ({ name, content: readFileSync(name, 'utf8'), mutate: true }));
const { mutants } = await new Instrumenter(silent).instrument(files, { plugins: null, excludedMutations: [], ignorers: [] });
console.log(JSON.stringify(mutants));
