/* Moves the destructors into a section that the C library does not run at exit.

   Other host threads may still be using the library then, and later exit handlers may call
   C_Finalize. aws-lc's destructors lock its random number generator permanently, so those calls
   would hang. The kernel frees everything anyway. */
SECTIONS { .never_called : { *(.fini_array .fini_array.*) } } INSERT AFTER .init_array;
