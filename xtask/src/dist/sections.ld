/*
 * Sorts the functions by name, which keeps each module together. Linux maps code 64 KiB at a time, so the modules that a
 * host doesn't use then stay out of the daemon's resident memory.
 */
OVERWRITE_SECTIONS {
  .text : { *(.text) *(SORT_BY_NAME(.text.*)) }
}
