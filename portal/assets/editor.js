// The job editor.
