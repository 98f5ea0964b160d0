# Builds a page for each post. The first recipe began with `parallel` before.
site:
	flockwork parallel 'make {/.}.html' ::: posts/*.md

%.html: posts/%.md
	sed 's|^# \(.*\)|<h1>\1</h1>|' $< > $@
