//! Recognises the names that Docker gives to containers without `--name`. Docker's API doesn't mark them.

/// The first and the second words of those names. Docker has frozen both lists.
const ADJECTIVES: &str = "\
    admiring adoring affectionate agitated amazing angry awesome beautiful blissful bold boring brave busy \
    charming clever compassionate competent condescending confident cool cranky crazy dazzling determined \
    distracted dreamy eager ecstatic elastic elated elegant eloquent epic exciting fervent festive flamboyant \
    focused friendly frosty funny gallant gifted goofy gracious great happy hardcore heuristic hopeful hungry \
    infallible inspiring intelligent interesting jolly jovial keen kind laughing loving lucid magical modest \
    musing mystifying naughty nervous nice nifty nostalgic objective optimistic peaceful pedantic pensive \
    practical priceless quirky quizzical recursing relaxed reverent romantic sad serene sharp silly sleepy stoic \
    strange stupefied suspicious sweet tender thirsty trusting unruffled upbeat vibrant vigilant vigorous wizardly \
    wonderful xenodochial youthful zealous zen";
const SURNAMES: &str = "\
    agnesi albattani allen almeida antonelli archimedes ardinghelli aryabhata austin babbage banach banzai bardeen \
    bartik bassi beaver bell benz bhabha bhaskara black blackburn blackwell bohr booth borg bose bouman boyd \
    brahmagupta brattain brown buck burnell cannon carson cartwright carver cerf chandrasekhar chaplygin chatelet \
    chatterjee chaum chebyshev clarke cohen colden cori cray curie curran darwin davinci dewdney dhawan diffie \
    dijkstra dirac driscoll dubinsky easley edison einstein elbakyan elgamal elion ellis engelbart euclid euler \
    faraday feistel fermat fermi feynman franklin gagarin galileo galois ganguly gates gauss germain goldberg \
    goldstine goldwasser golick goodall gould greider grothendieck haibt hamilton haslett hawking heisenberg \
    hellman hermann herschel hertz heyrovsky hodgkin hofstadter hoover hopper hugle hypatia ishizaka jackson jang \
    jemison jennings jepsen johnson joliot jones kalam kapitsa kare keldysh keller kepler khayyam khorana kilby \
    kirch knuth kowalevski lalande lamarr lamport leakey leavitt lederberg lehmann lewin lichterman liskov \
    lovelace lumiere mahavira margulis matsumoto maxwell mayer mccarthy mcclintock mclaren mclean mcnulty meitner \
    mendel mendeleev meninsky merkle mestorf mirzakhani montalcini moore morse moser murdock napier nash neumann \
    newton nightingale nobel noether northcutt noyce panini pare pascal pasteur payne perlman pike poincare \
    poitras proskuriakova ptolemy raman ramanujan rhodes ride ritchie robinson roentgen rosalind rubin saha sammet \
    sanderson satoshi shamir shannon shaw shirley shockley shtern sinoussi snyder solomon spence stonebraker \
    sutherland swanson swartz swirles taussig tesla tharp thompson torvalds tu turing varahamihira vaughan villani \
    visvesvaraya volhard wescoff wilbur wiles williams williamson wilson wing wozniak wright wu yalow yonath \
    zhukovsky";

/// Whether a container's name has the form of a generated name, which no later container will have on purpose.
pub(crate) fn is_generated(name: &str) -> bool {
    let is_in = |list: &str, word| list.split(' ').any(|it| it == word);
    let words = name.trim_end_matches(|it: char| it.is_ascii_digit()).split_once('_');
    words.is_some_and(|(first, second)| is_in(ADJECTIVES, first) && is_in(SURNAMES, second))
}

#[test]
fn only_dockers_own_names_count_as_generated() {
    let names = ["zen_turing", "admiring_bell3", "elastic_search", "zen"];
    assert_eq!(names.map(is_generated), [true, true, false, false]);
}
