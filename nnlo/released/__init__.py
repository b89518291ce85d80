"""Code that only the programs and files of earlier releases need. The rest of nnlo knows only today's forms."""
